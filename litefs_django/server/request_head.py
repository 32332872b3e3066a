"""Reads the head of a request before gunicorn does, to decide how the request waits."""

import os
import re
import socket
import time
from typing import NamedTuple
from urllib.parse import unquote

WAITED = "Litefs-Waited"  # the header with the seconds that a forwarded request has waited on the first node

MAX_PEEK = 32 << 10  # bytes
_UNIX_TIME_DIGITS = 10  # in seconds; a longer number has a smaller unit
_PEEK_NOW = socket.MSG_PEEK | socket.MSG_DONTWAIT
# The path and the query must not overlap, or a long line that does not match would take quadratic time.
_REQUEST_LINE = re.compile(r"([A-Z]+) (/[^ ?#]*)(?:[?#]\S*)? HTTP/1\.[01]")
# These change the path, or mean that the visitor sends more.
_SPECIAL_HEADERS = {"expect", "script_name", "transfer-encoding", "upgrade"}


class Head(NamedTuple):
    """A request's head. `start` is the proxy's Unix time in X-Request-Start, and `waited` is the header WAITED."""

    method: str
    path: str
    has_body: bool
    start: str
    waited: str
    accept: str = ""


def parse_start(request_start: str) -> int | None:
    """Return the Unix time in the header X-Request-Start, if it is in whole seconds."""
    if request_start.isdecimal() and len(request_start) <= _UNIX_TIME_DIGITS:
        return int(request_start)
    return None


def postpone_start(request_start: str, upload_began: float) -> str:
    """Add the time of an upload to a value of X-Request-Start, which shows how long a request has waited."""
    start = parse_start(request_start)
    if start is None:
        return request_start
    upload_time = round(time.monotonic() - upload_began)
    return str(start + upload_time)


def parse_head(head: bytes) -> tuple[str, dict[str, str]]:
    """Return the first line of a request or a response, and its headers by their names in lower case.

    This validates nothing. Of several headers with the same name, the last one counts.
    """
    first_line, *lines = head.decode("latin-1").split("\r\n")
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.strip().lower()] = value.strip()
    return first_line, headers


def peek(connection: socket.socket) -> Head | None:
    """Return the head if a whole, plain request has arrived. It stays in the socket, and gunicorn validates it.

    Raise EOFError if the client has closed the connection instead.
    """
    try:
        data = connection.recv(MAX_PEEK, _PEEK_NOW)
    except OSError:  # nothing has arrived, or gunicorn will find the connection broken
        return None
    if not data:
        raise EOFError
    head, empty_line, body = data.partition(b"\r\n\r\n")
    first_line, headers = parse_head(head)
    match = _REQUEST_LINE.fullmatch(first_line)
    if not empty_line or match is None:
        return None
    has_whole_body = headers.get("content-length", "0") == str(len(body))
    if not has_whole_body or not _SPECIAL_HEADERS.isdisjoint(headers):
        return None
    method, quoted_path = match.groups()
    # gunicorn takes the prefix of the site from this variable.
    quoted_path = quoted_path.removeprefix(os.environ.get("SCRIPT_NAME", ""))
    return Head(
        method=method,
        path=unquote(quoted_path.encode("latin-1")),
        has_body=bool(body),
        start=headers.get("x-request-start", ""),
        waited=headers.get(WAITED.lower(), ""),
        accept=headers.get("accept", ""),
    )
