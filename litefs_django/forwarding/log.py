"""The logger that docs/reference/requests.md documents, and helpers for its messages."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.utils import log
from django.utils.encoding import escape_uri_path

from litefs_django import current_request


class _Logger(logging.LoggerAdapter[logging.Logger]):
    """A handler that writes to the database fails on a replica. That must not change the response."""

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        # The record names the caller of this method.
        write = partial(self.logger.log, level, msg, *args, stacklevel=3, **kwargs)
        _log_or_print(write, str(msg) % args if args else str(msg))


logger = _Logger(logging.getLogger("litefs_django.forwarding"))

# Seconds before the same warning is logged again.
REPEAT_AFTER = 30.0

_last_logged: dict[str, float] = {}


def warn_rarely(message: str, *args: object) -> None:
    """Log a warning that many requests may cause, at most once in REPEAT_AFTER."""
    text = message % args
    if time.monotonic() > _last_logged.get(text, -REPEAT_AFTER) + REPEAT_AFTER:
        _last_logged[text] = time.monotonic()
        logger.warning(text)


def needs_logging(response: HttpResponseBase) -> bool:
    return response.status_code >= 400 and not getattr(response, "_has_been_logged", False)


def log_response(request: HttpRequest, response: HttpResponseBase) -> None:
    """Log an error response, which Django would do after all middleware."""
    log.log_response("%s: %s", response.reason_phrase, request.path, response=response, request=request)  # type: ignore[arg-type]


def log_response_or_print(request: HttpRequest, response: HttpResponseBase) -> None:
    _log_or_print(partial(log_response, request, response), f"{response.reason_phrase}: {describe(request)}")
    response._has_been_logged = True  # type: ignore[attr-defined]


def _log_or_print(write: Callable[[], None], text: str) -> None:
    try:
        with current_request.suspended():
            write()
    except Exception as error:
        if logging.lastResort is not None:
            logging.lastResort.handle(logging.makeLogRecord({"msg": f"{text} (a log handler has failed: {error})"}))


def describe(request: HttpRequest) -> str:
    """Return method and path, like "GET /accounts/"."""
    return f"{request.method} {escape_uri_path(request.path_info)}"
