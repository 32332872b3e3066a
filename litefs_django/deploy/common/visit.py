"""Loads a page and its assets as a browser does, and finds their flaws. It requests only the site's own domains."""

import re
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from html.parser import HTMLParser
from http.client import HTTPConnection, HTTPException
from string import punctuation
from typing import Literal
from urllib.parse import quote, urldefrag, urljoin, urlsplit

from litefs_django.deploy.layout import LOOP_STATUS
from litefs_django.ipc import overload

PROXY_FIX = (
    "A proxy in front of the machines must connect to their port 443 (at Cloudflare: the SSL mode Full (strict)). "
    "Port 80 serves only proxies with a private address in TRUSTED_PROXIES that send X-Forwarded-Proto."
)
_ADMIN = "/admin/login/"
_CHECK_PATH = 'LITEFS_DEPLOY["CHECK_PATH"]'
_PUBLISH = 'If it is an upload for everyone, add its prefix to LITEFS_DEPLOY["PUBLIC_UPLOADS"].'
_REFUSALS = (401, 403, 405, 406, 429)  # a site that works can answer so
_MAX_REDIRECTS = 10
_MAX_PAGE = 2 * 1024 * 1024  # bytes
_MAX_IMAGES = 20
_CONNECTIONS = 6  # as in browsers
_OVERLOAD_TIMEOUT = 60.0  # seconds
_LOCALHOST = re.compile(r"(.*\.)?localhost|127(\.\d+){3}|0\.0\.0\.0|::1")
# The query of an asset's URL, or the hash in its name, as in "a.js?v=2" and "a-BxK3_d9q.js".
_VERSION = re.compile(r"\?.*|[.-](?=[a-z_]*[A-Z\d])\w{8,}(?=\.\w+(\?|$))")
_Kind = Literal["stylesheet", "script", "image"]  # of an asset
_LINKS: dict[str, _Kind] = {"stylesheet": "stylesheet", "modulepreload": "script", "icon": "image"}  # by rel


@dataclass(frozen=True)
class Response:
    """The answer to a GET request. Its text completes a sentence that begins with the URL."""

    status: int  # 0 without an answer
    location: str = ""  # of a redirect
    html: str | None = None  # None for other types of content
    cookies: Sequence[str] = ()
    policy: str = ""  # the header Content-Security-Policy
    error: str = ""  # the reason why there is no answer
    is_overloaded: bool = False

    @property
    def is_loop(self) -> bool:
        """True for the last response of a visit that has followed many redirects, or that would."""
        return bool(self.location) or self.status == LOOP_STATUS

    def __str__(self) -> str:
        if self.is_loop:
            return "redirects in a loop"
        return f"has the status {self.status}" if self.status else f"does not answer ({self.error})"


Get = Callable[[str, Mapping[str, str]], Response]  # takes a URL and headers


@dataclass
class Findings:
    """The result of a visit. A deploy compares the keys of `flaws` and `refusals` with those of the old release."""

    flaws: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    is_down: bool = False  # visitors get an error for the page
    # Images with a 403. They are flaws only if they are uploads, because a view may refuse strangers on purpose.
    refusals: dict[str, str] = field(default_factory=dict)


def fetch(connect: Callable[[str], socket.socket], url: str, headers: Mapping[str, str]) -> Response:
    """Send a GET request through the socket that `connect` returns for the URL's domain.

    Repeat it for up to a minute while the server refuses it as overloaded.
    """
    deadline = time.monotonic() + _OVERLOAD_TIMEOUT
    while True:
        response = _fetch_once(connect, url, headers)
        if not response.is_overloaded or time.monotonic() >= deadline:
            return response
        time.sleep(0.1)


def _fetch_once(connect: Callable[[str], socket.socket], url: str, headers: Mapping[str, str]) -> Response:
    try:
        with closing(HTTPConnection(urlsplit(url).hostname or "")) as connection:
            connection.sock = connect(connection.host)
            connection.request("GET", _path_of(url), headers={**headers, "Connection": "close"})
            with connection.getresponse() as response:
                is_html = response.headers.get_content_type() == "text/html"
                return Response(
                    response.status,
                    location=response.getheader("Location", "") if 300 <= response.status < 400 else "",
                    html=response.read(_MAX_PAGE).decode(errors="replace") if is_html else None,
                    cookies=response.headers.get_all("Set-Cookie", ()),
                    policy=response.getheader("Content-Security-Policy", ""),
                    is_overloaded=overload.HEADER in response.headers,
                )
    except (OSError, HTTPException) as error:
        return Response(0, error=getattr(error, "strerror", None) or type(error).__name__)


def _path_of(url: str) -> str:
    parts = urlsplit(url)
    path = parts.path or "/"
    return f"{path}?{parts.query}" if parts.query else path


def _join(base: str, reference: str) -> str:
    """Return an absolute URL in printable ASCII; "" for an invalid one."""
    try:
        url = urldefrag(urljoin(base, quote(reference.strip(), safe=punctuation))).url
        # Python checks the port only when it is read.
        urlsplit(url).port  # noqa: B018
    except ValueError:
        return ""
    return url


def _is_local(url: str) -> bool:
    return bool(_LOCALHOST.fullmatch(urlsplit(url).hostname or ""))


def _kind_of(tag: str, attributes: Mapping[str, str]) -> _Kind | None:
    if tag == "link":
        relations = attributes.get("rel", "").lower().split()
        return next((kind for relation, kind in _LINKS.items() if relation in relations), None)
    if tag == "script" and re.fullmatch("|module|.*/javascript", attributes.get("type", "").lower()):
        return "script"
    return "image" if tag == "img" else None


class _Assets(HTMLParser):
    """Collects the kind of each asset of a page, by its absolute URL."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self.kinds: dict[str, _Kind] = {}
        self._base = url
        self._open_templates = 0

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: (value or "").strip() for name, value in attrs}
        reference = attributes.get("href" if tag in ("base", "link") else "src")
        if tag == "template":
            self._open_templates += 1
        # A browser loads nothing inside a <template>.
        if self._open_templates or not reference:
            return
        url = _join(self._base, reference)
        if not url:
            return
        kind = _kind_of(tag, attributes)
        if tag == "base":
            self._base = url
        elif kind == "image":
            self.kinds.setdefault(url, kind)  # the other kinds are checked more strictly
        elif kind:
            self.kinds[url] = kind

    def handle_endtag(self, tag: str) -> None:
        if tag == "template" and self._open_templates:
            self._open_templates -= 1


def _find_assets(url: str, page: Response) -> dict[str, _Kind]:
    parser = _Assets(url)
    html = page.html or ""
    with suppress(AssertionError):  # for an unknown "<![" section
        parser.feed(html)
    kinds = parser.kinds
    if "upgrade-insecure-requests" in page.policy + html:
        kinds = {re.sub("^http:", "https:", asset): kind for asset, kind in kinds.items()}
    images = [asset for asset, kind in kinds.items() if kind == "image"]
    for image in images[_MAX_IMAGES:]:
        del kinds[image]
    return kinds


def _has_path(path: str) -> bool:
    return path != ""


class Visit:
    """One visitor, with cookies. It requests only the assets whose path passes `checks_asset`.

    Call `check` only once, because its findings stay in the object. It calls `get` for the assets from several
    threads. These share only the cookies, and the calling thread records all findings.
    """

    def __init__(self, get: Get, domains: Sequence[str], checks_asset: Callable[[str], bool] = _has_path) -> None:
        self._get = get
        self._domains = domains
        self._checks_asset = checks_asset
        self._cookies: dict[str, str] = {}
        self._found = Findings()

    def check(self, path: str) -> Findings:
        """Load the page with its assets from the first domain, and the page alone from the others."""
        if path.startswith("/litefs/"):
            # Caddy hides these paths from visitors.
            path = "/"
        self._check_page(self._domains[0], path)
        for domain in self._domains[1:]:
            url, page = self.follow(f"https://{domain}{path}")
            if page is None or page.status == 404:
                # This domain may have other pages.
                continue
            if flaw := _page_flaw(url, page):
                self._found.flaws[domain] = flaw
        return self._found

    def _check_page(self, domain: str, path: str) -> None:
        """Check the page with its assets. For a site without a home page, check the admin's login instead."""
        url, page = self.follow(f"https://{domain}{path}")
        if page and page.status == 404 and path == urlsplit(url).path == "/":
            missing = f"{url} {page}"
            url, page = self.follow(f"https://{domain}{_ADMIN}")
            has_admin = not page or page.status != 404
            checked = f"{_ADMIN} was checked instead" if has_admin else "no stylesheet or script was checked"
            self._found.warnings.append(f"{missing}, so {checked}. Name a page of the site in {_CHECK_PATH}.")
            if not has_admin:
                return
        self._judge_page(domain, path, url, page)

    def _judge_page(self, domain: str, path: str, url: str, page: Response | None) -> None:
        """Record the result of the request for `path`, whose redirects have led to `url`."""
        found = self._found
        if page is None and _is_local(url):
            found.flaws[domain] = f"{path} redirects to {url}, on the visitor's own computer. Correct the site's URL."
        elif page is None:
            found.warnings.append(f"{path} redirects to {urlsplit(url).netloc}, which was not checked.")
        elif flaw := _page_flaw(url, page):
            found.flaws[domain] = flaw
            found.is_down = page.status != 404
        elif page.status in _REFUSALS:
            found.warnings.append(f"{url} {page}, so no page was checked. Name a public one in {_CHECK_PATH}.")
        else:
            self._check_assets(url, page)

    def _is_own(self, url: str) -> bool:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and parts.hostname in self._domains and parts.port in (None, 80, 443)

    def follow(self, url: str, accept: str = "text/html,*/*;q=0.8") -> tuple[str, Response | None]:
        """Follow the redirects, and return the last URL with its response. Another site's URL gets None instead."""
        for _ in range(_MAX_REDIRECTS):
            if not self._is_own(url):
                return url, None
            requested = urlsplit(url)._replace(scheme="https").geturl()  # as Caddy does on port 80
            response = self._get_with_cookies(requested, accept)
            if not response.location:
                return requested, response
            url = _join(requested, response.location)
        # This is a loop. Its query may grow with each redirect, as in "?next=".
        without_query, _, _ = requested.partition("?")
        return without_query, response

    def _get_with_cookies(self, url: str, accept: str) -> Response:
        headers = {"Accept": accept, "User-Agent": "litefs_deploy"}
        if self._cookies:
            headers["Cookie"] = "; ".join(self._cookies.copy().values())  # other threads add cookies
        response = self._get(url, headers)
        for cookie in response.cookies:
            name, _, _ = cookie.partition("=")
            name_and_value, _, _ = cookie.partition(";")
            self._cookies[name] = name_and_value
        return response

    def _check_assets(self, url: str, page: Response) -> None:
        """Load the page's assets. A broken stylesheet or script is a flaw, and a broken image only a warning."""
        kinds = _find_assets(url, page)
        with ThreadPoolExecutor(_CONNECTIONS) as pool:
            responses = list(pool.map(self._load_asset, kinds, kinds.values()))
        for (asset, kind), response in zip(kinds.items(), responses, strict=True):
            flaw = _address_flaw(asset, kind) if response is None else _asset_flaw(response, kind)
            if not flaw:
                continue
            text = f"The {kind} {asset} {flaw}"
            if kind != "image":
                # The same file must have the same key in the old release.
                key = _VERSION.sub("", asset)
                self._found.flaws[key] = text
                continue
            self._found.warnings.append(text)
            if response and response.status == 403:
                # A page may show other images at each visit, so they share one key.
                self._found.refusals.setdefault("refused image", text)

    def _load_asset(self, url: str, kind: _Kind) -> Response | None:
        """Return the response; None if a browser would not load the asset from the site, or if it is not checked."""
        if _address_flaw(url, kind) or not self._checks_asset(urlsplit(url).path):
            return None
        _, response = self.follow(url, "*/*")
        return response


def _address_flaw(url: str, kind: _Kind) -> str:
    if _is_local(url):
        return "is on the visitor's own computer. Turn the development mode off, and build the assets."
    if url.startswith("http:") and kind != "image":
        return "is blocked by browsers. Load it with https://."
    return ""


def _asset_flaw(response: Response, kind: _Kind) -> str:
    if response.status == 429:  # a rate limit is no fault of the asset
        return ""
    if 200 <= response.status < 300:
        return "is answered with HTML. Check its URL, and STATIC_URL." if response.html else ""
    if response.status == 403:
        return f"{response}. {_PUBLISH}"
    if response.status == 404 and kind != "image":
        return f'{response}. Check STATIC_URL, and that LITEFS_DEPLOY["BUILD"] creates and collects the file.'
    return f"{response}."


def page_problem(get: Callable[[str], Response], domain: str, path: str) -> str:
    """Return how the server fails on the page, or after its redirects; "" if it works. `get` takes a path."""
    url, page = Visit(lambda url, headers: get(_path_of(url)), [domain]).follow(f"https://{domain}{path}")
    if page is None or 0 < page.status < 500:
        return ""
    path = _path_of(url)
    return f"answers {path} with the status {page.status}" if page.status else f"does not answer {path}"


def _page_flaw(url: str, page: Response) -> str:
    if 200 <= page.status < 300 or page.status in _REFUSALS:
        return ""
    fixes = {
        400: f"Check ALLOWED_HOSTS, or name another page in {_CHECK_PATH}.",
        404: f"Add the page, or name another one in {_CHECK_PATH}.",
    }
    if page.is_loop:
        flaw = f"{url} {page}. {PROXY_FIX}"
        if page.location:
            flaw += " Also check SECURE_PROXY_SSL_HEADER, and the site's own redirects."
        return flaw
    return f"{url} {page}. {fixes.get(page.status, 'See `litefs_deploy logs`.')}"
