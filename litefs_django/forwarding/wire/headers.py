"""Headers and targets of forwarded requests and their responses.

Header names and values are latin-1 strings, as in WSGI.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import quote

Headers = list[tuple[str, str]]

OURS = "litefs-django-"
# Characters in the value of a header that a node sends. gunicorn rejects lines above 8190.
MAX_VALUE_LENGTH = 8000

# Headers for one connection only (RFC 9110, 7.6.1).
_HOP_BY_HOP = frozenset(
    {
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "trailers",
        "transfer-encoding",
        "upgrade",
    }
)
# The sender sets these itself.
_NOT_FORWARDED = _HOP_BY_HOP | {"content-length", "expect", "host"}
# This node's application server sets these itself.
_NOT_RETURNED = _HOP_BY_HOP | {"date", "server"}

# Characters that are valid in a path without quoting (RFC 3986).
_SAFE_IN_PATH = "/~!$&'()*+,;=:@"

_NOT_ASCII = re.compile(r"[^\x00-\x7f]+")
_TARGET = re.compile(r"/[\x21-\x7e]*")
_AUTHORITY = re.compile(r"https?://[^/?#]*", re.IGNORECASE)
_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_HOST = re.compile(r"[A-Za-z0-9._~!$&'()*+,;=:%\[\]-]*")


class MalformedRequest(Exception):
    """The request cannot be forwarded because its target or a header is invalid."""


def is_ours(name: str) -> bool:
    """Return True for headers that only nodes may send each other. Some servers and proxies replace '-' by '_'."""
    return name.lower().replace("_", "-").startswith(OURS)


def environ_headers(environ: Mapping[str, Any]) -> Headers:
    """Return the request headers in a WSGI environ (PEP 3333)."""
    found = []
    for key, value in environ.items():
        if key == "HTTP_CONTENT_TYPE" and environ.get("CONTENT_TYPE"):
            continue  # a server may set both
        if key.startswith("HTTP_"):
            name = key.removeprefix("HTTP_").replace("_", "-").title()
            found.append((name, value))
    found.append(("Content-Type", environ.get("CONTENT_TYPE", "")))
    return found


def scope_headers(scope: Mapping[str, Any]) -> Headers:
    """Return the request headers in an ASGI scope, without those with '_' in their names, which Django ignores too."""
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in scope["headers"] if b"_" not in name]


def joined(headers: Headers) -> dict[str, str]:
    """Return the value of each header by its name in lower case, with repeated ones joined as Django does."""
    found: dict[str, str] = {}
    for name, value in headers:
        name = name.lower()
        value = value.strip(" \t")
        # Some WSGI servers do not distinguish an empty Content-Type from a missing one.
        if name == "content-type" and not value:
            continue
        if name in found:
            separator = "; " if name == "cookie" else ","
            value = found[name] + separator + value
        found[name] = value
    return found


def request_headers(headers: Headers) -> Headers:
    """Return the headers to send to the primary: joined and sorted.

    The signature covers them, so the primary must compute the same headers from those that it receives. Raise
    MalformedRequest if one is invalid.
    """
    sent = []
    for name, value in joined(headers).items():
        if name in _NOT_FORWARDED or is_ours(name):
            continue
        if not _TOKEN.fullmatch(name) or not _VALUE.fullmatch(value):
            raise MalformedRequest(f"The header {name!r} is malformed.")
        sent.append((name, value))
    return sorted(sent)


def split_long(headers: Headers, cookie_separator: str) -> Headers:
    """Return `request_headers` with each long value in several lines, which the primary's server joins again.

    Each line that the visitor has sent was short enough for this node's server, but their joined value may not be.
    """
    lines = []
    for name, value in headers:
        separator = cookie_separator if name == "cookie" else ","
        while len(value) > MAX_VALUE_LENGTH and (end := _end_of_line(value, separator)):
            lines.append((name, value[:end]))
            value = value[end + len(separator) :]
        lines.append((name, value))
    return lines


def _end_of_line(value: str, separator: str) -> int | None:
    """Return the position of the last separator within MAX_VALUE_LENGTH, or else of the first one after it."""
    # Servers strip the whitespace around a line, which would change the joined value.
    pattern = rf"(?<=[^ \t]){re.escape(separator)}(?=[^ \t])"
    end = None
    for match in re.finditer(pattern, value):
        if end is not None and match.start() > MAX_VALUE_LENGTH:
            break
        end = match.start()
    return end


def as_environ(headers: Headers) -> dict[str, str]:
    """Return request headers as in a WSGI environ."""
    environ = {}
    for name, value in headers:
        key = name.upper().replace("-", "_")
        if key != "CONTENT_TYPE":
            key = f"HTTP_{key}"
        environ[key] = value
    return environ


def response_headers(headers: Iterable[tuple[str, str]]) -> Headers:
    """Return the headers to send to the client, including repeated ones."""
    return [(name, value) for name, value in headers if name.lower() not in _NOT_RETURNED and not is_ours(name)]


def checked_host(host: str) -> str:
    """Return `host`. Raise MalformedRequest if it is no valid value for one Host header."""
    if not _HOST.fullmatch(host) or "," in host:
        raise MalformedRequest("The Host header is malformed.")
    return host


def environ_target(environ: Mapping[str, Any]) -> str:
    """Return path and query string as the client sent them, if the WSGI server provides them (RAW_URI, REQUEST_URI)."""
    raw = environ.get("RAW_URI") or environ.get("REQUEST_URI")
    if not raw:
        path = (environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", "")) or "/"
        query = environ.get("QUERY_STRING", "")
        raw = quote(path.encode("latin-1"), safe=_SAFE_IN_PATH)
        if query:
            raw += f"?{query}"
    return _checked_target(raw)


def scope_target(scope: Mapping[str, Any]) -> str:
    """Return path and query string in an ASGI scope, as the client sent them."""
    raw = scope.get("raw_path")
    path = quote(scope["path"], safe=_SAFE_IN_PATH) if raw is None else raw.decode("latin-1")
    query = scope.get("query_string", b"").decode("latin-1")
    return _checked_target(f"{path}?{query}" if query else path)


def _checked_target(raw: str) -> str:
    """Return the target in ASCII, without a host or a fragment. Raise MalformedRequest."""
    # HTTP allows a whole URL in the request line.
    target = raw if raw.startswith("/") else _AUTHORITY.sub("", raw, count=1)
    target, _, _ = target.partition("#")
    target = _NOT_ASCII.sub(lambda match: quote(match[0].encode("latin-1")), target)
    if not _TARGET.fullmatch(target):
        raise MalformedRequest("The path is malformed.")
    return target
