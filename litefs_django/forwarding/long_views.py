"""Remembers the views that this node could not complete, to send their requests to the primary for a day.

Such a view had a read canceled, or wrote after its response had begun. All processes of the node share one file, with
a line for each such request.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Any

from django.http import FileResponse, HttpRequest, StreamingHttpResponse
from django.http.response import HttpResponseBase

from litefs_django import conf
from litefs_django.exceptions import NotPrimaryError, ReadCanceled
from litefs_django.forwarding.read_or_write import find_view
from litefs_django.forwarding.writing_views import path_prefix

_DURATION = 24 * 3600.0  # seconds


def is_long(request: HttpRequest) -> bool:
    """Return True if this node has canceled a read of the request's view in the last day."""
    path = _path()
    # Each request gets here, and os.access() is faster than an os.stat() that fails.
    if not os.access(path, os.F_OK):
        return False
    try:
        status = os.stat(path)
        cancellations = _read(path, status.st_size, status.st_mtime_ns)
    except OSError:
        return False
    now = time.time()
    routes = []
    for (method, route), (since, prefix) in cancellations.items():
        is_recent = abs(now - since) < _DURATION
        if is_recent and method == request.method and request.path_info.startswith(prefix):
            routes.append(route)
    # Comparing the prefixes first saves most requests from resolving their URL twice.
    if not routes:
        return False
    match = find_view(request)
    return match is not None and match.route in routes


def record(request: HttpRequest, began: float) -> None:
    """Record a cancellation. Ignore an early one, whose cause is a change of the primary."""
    if time.monotonic() - began >= conf.get_settings().max_replication_wait:
        remember(request)


def remember(request: HttpRequest) -> None:
    """Send the requests of this view to the primary from now on."""
    match = request.resolver_match or find_view(request)
    if match is None or is_long(request):
        return
    line = json.dumps([request.method, match.route, time.time()])
    # If the disk is full, the view's next request is only canceled again.
    with suppress(OSError), open(_path(), "a", encoding="utf-8") as file:
        file.write(f"{line}\n")


def watch(request: HttpRequest, response: HttpResponseBase, began: float) -> None:
    """Record a cancellation or a write that comes while the response is sent."""
    if isinstance(response, StreamingHttpResponse) and not isinstance(response, FileResponse):
        content: Any = response.streaming_content
        watched = _watched_async if response.is_async else _watched
        response.streaming_content = watched(content, request, began)


def _watched(content: Iterator[bytes], request: HttpRequest, began: float) -> Iterator[bytes]:
    with _recording_stops(request, began):
        yield from content


async def _watched_async(content: AsyncIterator[bytes], request: HttpRequest, began: float) -> AsyncIterator[bytes]:
    with _recording_stops(request, began):
        async for chunk in content:
            yield chunk


@contextmanager
def _recording_stops(request: HttpRequest, began: float) -> Iterator[None]:
    try:
        yield
    except NotPrimaryError:
        remember(request)
        raise
    except ReadCanceled:
        record(request, began)
        raise


def _path() -> str:
    return f"{conf.get_settings().run_path}/long_views"


@lru_cache(maxsize=1)
def _read(path: str, *version: int) -> dict[tuple[str, str], tuple[float, str]]:
    """Return the time of the last cancellation and the beginning of the paths, by method and route.

    `version` is only a key for the cache, so that a file that has changed is read again.
    """
    found = {}
    with open(path, "rb") as file:
        for line in file:
            try:
                method, route, since = json.loads(line)
            except ValueError:
                # A process has died while it wrote this line.
                continue
            found[method, route] = (since, path_prefix(route))
    return found
