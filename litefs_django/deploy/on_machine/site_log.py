"""Prints the warnings and errors of Django and litefs_django to stderr, which is the journal.

Without DEBUG, Django's default LOGGING only mails errors to ADMINS. Visitors can cause many records, and choose a part
of their text. So a *refusal*, such as a 403, gets one line, and only the first line of a record is not indented.
"""

import logging
import time
from collections import Counter
from collections.abc import Iterator

from django.http import HttpRequest

_TOP_LOGGERS = ("django", "litefs_django")
_SECURITY_LOGGER = "django.security"
_MAX_REFUSALS = 60  # lines a minute, for each logger and status
_MAX_PATH = 200  # characters
_MAX_LINE = 2000  # the journal would split a much longer line, and the rest would look like a new one
_PRINTING_CLASSES = ("JournalHandler", "JournaldLogHandler", "RichHandler")  # of other packages; they have no `stream`
_PRINTING_STREAMS = ("<stdout>", "<stderr>", "/dev/stdout", "/dev/stderr")


class _Handler(logging.StreamHandler):  # type: ignore[type-arg]
    def format(self, record: logging.LogRecord) -> str:
        lines = [_describe_refusal(record)] if _is_refusal(record) else super().format(record).split("\n")
        escaped = ("".join(c if c.isprintable() else ascii(c)[1:-1] for c in line[:_MAX_LINE]) for line in lines)
        return f"{record.levelname} {record.name} | " + "\n  ".join(escaped)


class _Filter(logging.Filter):
    """Drops a record that the site prints itself, a 404, and the refusals beyond the limit."""

    def __init__(self) -> None:
        super().__init__()
        self._refusals = Counter[tuple[str, int | None]]()
        self._minute_end = 0.0

    def filter(self, record: logging.LogRecord) -> bool:
        status = getattr(record, "status_code", None)
        logger = logging.getLogger(record.name)
        handlers = () if _print_only in logger.filters else _handlers_of(logger)
        if status == 404 or any(_prints(handler, record) for handler in handlers):
            return False
        if not _is_refusal(record):
            return True
        if time.monotonic() >= self._minute_end:
            self._refusals.clear()
            self._minute_end = time.monotonic() + 60
        self._refusals[record.name, status] += 1
        return self._refusals[record.name, status] <= _MAX_REFUSALS


_handler = _Handler()
_handler.setLevel(logging.WARNING)
_handler.addFilter(_Filter())


def print_warnings() -> None:
    """Add the handler to the loggers of Django and litefs_django. Call this after django.setup()."""
    for name in (*_TOP_LOGGERS, *logging.root.manager.loggerDict):
        if name.partition(".")[0] not in _TOP_LOGGERS:
            continue
        logger = logging.getLogger(name)
        if logger.disabled:  # by a LOGGING that omits "disable_existing_loggers"
            logger.disabled = False
            logger.addFilter(_print_only)
        # Django's manual shows this for django.security.DisallowedHost.
        has_only_null_handlers = all(isinstance(handler, logging.NullHandler) for handler in logger.handlers)
        is_silenced = name.startswith(_SECURITY_LOGGER) and has_only_null_handlers
        if name in _TOP_LOGGERS or not (logger.propagate or is_silenced):
            logger.addHandler(_handler)


def _print_only(record: logging.LogRecord) -> bool:
    """Print the record. As a logger's filter, keep it from the site's handlers, like the one that mails ADMINS."""
    if record.levelno >= _handler.level:
        _handler.handle(record)
    return False


def _is_refusal(record: logging.LogRecord) -> bool:
    return getattr(record, "status_code", None) in range(400, 500) or record.name.startswith(_SECURITY_LOGGER)


def _describe_refusal(record: logging.LogRecord) -> str:
    """Return a line like "Refused POST /form from 192.0.2.7 with 403: Forbidden (CSRF cookie not set.): /form"."""
    reason = record.getMessage()
    error = record.exc_info[1] if record.exc_info else None
    if error is not None and str(error) not in reason:  # Django's message lacks the text of PermissionDenied
        reason = f"{reason[:_MAX_PATH]} ({error})"
    request = getattr(record, "request", None)
    status = getattr(record, "status_code", None)
    if not status or not isinstance(request, HttpRequest):
        return reason
    address = request.META.get("REMOTE_ADDR") or "?"
    return f"Refused {request.method} {request.path[:_MAX_PATH]} from {address} with {status}: {reason}"


def _handlers_of(logger: logging.Logger) -> Iterator[logging.Handler]:
    yield from (handler for handler in logger.handlers if handler is not _handler)
    if logger.propagate and logger.parent is not None:
        yield from _handlers_of(logger.parent)


def _prints(handler: logging.Handler, record: logging.LogRecord) -> bool:
    """Return True if this handler of the site sends the record to the journal, perhaps through a queue."""
    stream_name = getattr(getattr(handler, "stream", None), "name", None)
    is_console = stream_name in _PRINTING_STREAMS or type(handler).__name__ in _PRINTING_CLASSES
    behind_queue = getattr(getattr(handler, "listener", None), "handlers", ())
    reaches_journal = is_console or any(_prints(later, record) for later in behind_queue)
    return reaches_journal and record.levelno >= handler.level and bool(handler.filter(record))
