"""Starts a release's server where no visitor reaches it, and requests one page."""

import os
import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.urls import Resolver404, resolve

from litefs_django.conf import site_conf
from litefs_django.deploy import layout
from litefs_django.deploy.common.visit import Get, Response, Visit, fetch, page_problem
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.isolation.rules import ISOLATED_PYTHON
from litefs_django.deploy.this_site import here
from litefs_django.system import unix_socket

_TIMEOUT = 120.0  # seconds
_HASH_IN_NAME = re.compile(r"\.[0-9a-f]{12}\.")  # from ManifestStaticFilesStorage


class Page(NamedTuple):
    """The page that shows whether a release works. Without a `path`, the server only starts, and no view runs."""

    release: Path
    domain: str
    path: str | None


def try_server(page: Page) -> dict[str, str]:
    """Start the release's server, and return the flaws of the page. Raise DeployError if either fails."""
    with running_server(page, variables={}) as get:
        return check_page(get, page)


@contextmanager
def running_server(page: Page, variables: Mapping[str, str]) -> Iterator[Get]:
    """Start the release's server with these further variables, and yield a function that sends requests to it.

    Raise DeployError if the server fails, after it has printed its error.
    """
    with tempfile.TemporaryDirectory() as directory:
        socket_path = Path(directory, "socket")

        def get(url: str, headers: Mapping[str, str]) -> Response:
            headers = {**headers, "X-Forwarded-Proto": "https"}
            return fetch(lambda _: unix_socket.connect(socket_path, _TIMEOUT), url, headers)

        server = _start_server(page.release, socket_path, variables)
        try:
            status = get(f"https://{page.domain}/litefs/liveness", {}).status
            if not status:
                raise DeployError("The server does not start.")
            if layout.REHEARSAL not in variables and status not in (200, 503):
                raise DeployError("The server does not use LiteFSMiddleware. Does wsgi.py force other settings?")
            yield get
        finally:
            server.terminate()
            server.wait()


def check_page(get: Get, page: Page) -> dict[str, str]:
    """Return the flaws of the page. Raise DeployError if the server fails on it."""
    release, domain, path = page
    if not path:
        return {}
    if problem := page_problem(lambda path: get(f"https://{domain}{path}", {}), domain, path):
        raise DeployError(f"The server {problem}.")
    return find_flaws(get, release, settings.LITEFS_DEPLOY["DOMAINS"], path)  # type: ignore[misc]


def _start_server(release: Path, socket_path: Path, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
    python = ISOLATED_PYTHON if layout.REHEARSAL in variables else [sys.executable]
    # Only gunicorn keeps the socket open. So a request waits while gunicorn starts, and fails at once if it exits.
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(socket_path))
        listener.listen()
        options = ["--config", str(release / "gunicorn.conf.py"), "--workers=1", "--log-level=warning"]
        return subprocess.Popen(
            [*python, "-m", "gunicorn", *options, f"--bind=fd://{listener.fileno()}"],
            env={**os.environ, **variables, site_conf.TRIAL: "1"},
            stdout=sys.stderr,
            pass_fds=[listener.fileno()],
        )


def find_flaws(get: Get, release: Path, domains: Sequence[str], path: str) -> dict[str, str]:
    """Visit the page, its static files and its uploads. Return a message for each flaw.

    Other assets are skipped, because the site may have configured Caddy to serve them.
    """

    def get_like_caddy(url: str, headers: Mapping[str, str]) -> Response:
        """Look for a static file on the disk first, like Caddy."""
        path = urlsplit(url).path
        if not is_static(path):
            return get(url, headers)
        name = unquote(path.removeprefix(settings.STATIC_URL or ""))
        roots = [release]
        if _HASH_IN_NAME.search(name):
            # A page from the site's cache still has the hashes of the running release.
            roots.append(here.CURRENT)
        is_found = any(os.path.exists(f"{root}/static/{name}") for root in roots)
        return Response(200) if is_found else get(url, headers)

    found = Visit(get_like_caddy, domains, lambda path: is_static(path) or is_upload(path)).check(path)
    return found.flaws | found.refusals


def is_static(path: str) -> bool:
    prefix = settings.STATIC_URL or ""
    return bool(prefix.strip("/")) and path.startswith(prefix)


def is_upload(path: str) -> bool:
    """Return True if this app's view serves the path."""
    try:
        view = resolve(unquote(path)).func
    except Resolver404:
        return False
    return view.__module__ == "litefs_django.deploy.uploads.views"
