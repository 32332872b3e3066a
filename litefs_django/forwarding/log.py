"""The logger that docs/reference/requests.md documents, and helpers for its messages."""

import logging
import time
from functools import partial
from math import inf

from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.utils import log
from django.utils.encoding import escape_uri_path

from litefs_django.db.log import SafeLogger, log_or_print

logger = SafeLogger(logging.getLogger("litefs_django.forwarding"))

# Seconds before the same warning is logged again.
REPEAT_AFTER = 30.0

_last_logged: dict[str, float] = {}


def warn_rarely(message: str, *args: object) -> None:
    """Log a warning that many requests may cause, at most once in REPEAT_AFTER."""
    text = message % args
    now = time.monotonic()
    if now <= _last_logged.get(text, -inf) + REPEAT_AFTER:
        return
    # Texts contain names and errors, so their number has no limit. Other threads change the dictionary, too.
    for old_text, logged_at in _last_logged.copy().items():
        if now > logged_at + REPEAT_AFTER:
            _last_logged.pop(old_text, None)
    _last_logged[text] = now
    logger.warning(text)


def needs_logging(response: HttpResponseBase) -> bool:
    return response.status_code >= 400 and not getattr(response, "_has_been_logged", False)


def skip_logging(response: HttpResponseBase) -> None:
    """Keep Django from logging this response as an error, which would also send a mail to ADMINS."""
    response._has_been_logged = True  # type: ignore[attr-defined]


def log_response(request: HttpRequest, response: HttpResponseBase) -> None:
    """Log an error response, which Django would do after all middleware."""
    log.log_response("%s: %s", response.reason_phrase, request.path, response=response, request=request)  # type: ignore[arg-type]


def log_response_or_print(request: HttpRequest, response: HttpResponseBase) -> None:
    log_or_print(partial(log_response, request, response), f"{response.reason_phrase}: {describe(request)}")
    skip_logging(response)


def describe(request: HttpRequest) -> str:
    """Return method and path, like "GET /accounts/"."""
    return f"{request.method} {escape_uri_path(request.path_info)}"
