"""Prints the warnings and errors of Django and litefs_django to stderr, which is the journal.

Without DEBUG, Django's default LOGGING only mails errors to ADMINS, and discards the rest. So this module adds a
handler. The site's own handlers get the same records as before, and a record that one of them prints is not repeated.

Visitors can cause many records, and choose a part of their text. Two rules protect the log:

- A *refusal* is a record about a 4xx response, or one of django.security. It gets one line without a traceback, and
  the number of these lines is limited. A 404 gets none.
- Control characters are escaped, and only the first line of a record is not indented. So nobody can forge a record.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator
from http import HTTPStatus

from django.http import HttpRequest

_TOP_LOGGERS = ("django", "litefs_django")
_SECURITY_LOGGER = "django.security"
_CLIENT_ERRORS = range(400, 500)
_MAX_REFUSALS = 60  # lines for each logger and status, in each window
_WINDOW = 60.0  # seconds
_MAX_PATH = 200  # characters
_MAX_REASON = 500
_MAX_LINE = 2000  # the journal would split a much longer line, and the rest would look like a new one
_STDOUT = 1
_STDERR = 2
_PRINTING_CLASSES = ("JournalHandler", "JournaldLogHandler", "RichHandler")  # of other packages; they have no `stream`


class _FallbackHandler(logging.Handler):
    """Prints the warnings and errors that no handler of the site prints."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._refusals = Counter[tuple[str, int | None]]()  # in this window, by logger and status
        self._window_end = 0.0

    def emit(self, record: logging.LogRecord) -> None:
        handlers = _handlers_of(logging.getLogger(record.name))
        if not any(_reaches_journal(record, handler) for handler in handlers):
            self._print(record)
        elif _is_refusal(record):
            _mark_as_logged(record)

    def divert(self, record: logging.LogRecord) -> bool:
        """Print the record, and return False. As a logger's filter, this keeps the record from all handlers."""
        if record.levelno >= self.level:
            self._print(record)
        return False

    def _print(self, record: logging.LogRecord) -> None:
        try:
            if _is_refusal(record):
                self._print_refusal(record)
            else:
                _write(record, self.format(record).split("\n"))
        except Exception:
            self.handleError(record)

    def _print_refusal(self, record: logging.LogRecord) -> None:
        status = getattr(record, "status_code", None)
        request = getattr(record, "request", None)
        if status == HTTPStatus.NOT_FOUND or getattr(request, "_litefs_refusal_logged", False):
            return
        _mark_as_logged(record)
        count = self._count_refusal(record.name, status)
        if count > _MAX_REFUSALS:
            return
        lines = [_describe_refusal(record, status, request)]
        if count == _MAX_REFUSALS:
            lines.append("Further refusals of this kind are omitted for up to a minute.")
        _write(record, lines)

    def _count_refusal(self, logger_name: str, status: int | None) -> int:
        """Count a refusal. Return the number of its kind in the current window."""
        now = time.monotonic()
        if now >= self._window_end:
            self._refusals.clear()
            self._window_end = now + _WINDOW
        self._refusals[logger_name, status] += 1
        return self._refusals[logger_name, status]


_handler = _FallbackHandler()


def print_warnings() -> None:
    """Add the handler to the loggers of Django and litefs_django. Call this after django.setup()."""
    for name in _TOP_LOGGERS:
        logging.getLogger(name).addHandler(_handler)
    # Two kinds of loggers below them pass no record up to that handler.
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if not isinstance(logger, logging.Logger) or name.partition(".")[0] not in _TOP_LOGGERS:
            continue
        if logger.disabled:
            # A LOGGING that omits "disable_existing_loggers" disables the loggers that were created before it, such as
            # that of our gunicorn worker. A filter applies only to the logger's own records, as `disabled` does.
            logger.disabled = False
            logger.addFilter(_handler.divert)
        elif not logger.propagate and not _is_silenced(logger):
            logger.addHandler(_handler)


def _is_silenced(logger: logging.Logger) -> bool:
    """Return True if the site has silenced the logger, as Django's manual shows for django.security.DisallowedHost."""
    has_only_null_handlers = all(isinstance(handler, logging.NullHandler) for handler in logger.handlers)
    return logger.name.startswith(_SECURITY_LOGGER) and has_only_null_handlers


def _is_refusal(record: logging.LogRecord) -> bool:
    return getattr(record, "status_code", None) in _CLIENT_ERRORS or record.name.startswith(_SECURITY_LOGGER)


def _mark_as_logged(record: logging.LogRecord) -> None:
    """Mark the record's request, because Django 5.2.0 logs a SuspiciousOperation again, as "Bad Request"."""
    request = getattr(record, "request", None)
    if hasattr(record, "status_code") and isinstance(request, HttpRequest):
        request._litefs_refusal_logged = True  # type: ignore[attr-defined]


def _describe_refusal(record: logging.LogRecord, status: int | None, request: object) -> str:
    """Return a line like "Refused POST /form from 192.0.2.7 with 403: Forbidden (CSRF cookie not set.): /form"."""
    reason = record.getMessage()
    error = record.exc_info[1] if record.exc_info else None
    detail = "" if error is None else str(error)
    # Django's message lacks the text of some exceptions, such as PermissionDenied. The traceback would have shown it.
    is_repeated = detail == reason or reason.startswith(f"{detail}: ")
    if detail and not is_repeated:
        reason = f"{reason[:_MAX_PATH]} ({detail})"
    if not status or not isinstance(request, HttpRequest):
        return reason[:_MAX_REASON]
    request_line = f"{request.method} {request.path}"[:_MAX_PATH]
    address = request.META.get("REMOTE_ADDR") or "?"
    return f"Refused {request_line} from {address} with {status}: {reason[:_MAX_REASON]}"


def _write(record: logging.LogRecord, lines: list[str]) -> None:
    text = "\n  ".join(_escape(line[:_MAX_LINE]) for line in lines)
    sys.stderr.write(f"{record.levelname} {record.name} | {text}\n")
    sys.stderr.flush()


def _escape(line: str) -> str:
    """Replace each control character by its escape sequence in Python."""
    return "".join(char if char.isprintable() else ascii(char).strip("'") for char in line)


def _handlers_of(logger: logging.Logger) -> Iterator[logging.Handler]:
    """Yield the handlers to which the logger passes its records."""
    yield from logger.handlers
    if logger.propagate and logger.parent is not None:
        yield from _handlers_of(logger.parent)


def _reaches_journal(record: logging.LogRecord, handler: logging.Handler) -> bool:
    """Return True if this handler of the site sends the record to the journal."""
    # A QueueHandler passes its records to the handlers of its listener.
    listener = getattr(handler, "listener", None)
    behind_queue = getattr(listener, "handlers", ())
    prints = _is_console(handler) or any(_reaches_journal(record, later) for later in behind_queue)
    return prints and record.levelno >= handler.level and bool(handler.filter(record))


def _is_console(handler: logging.Handler) -> bool:
    """Return True if the handler writes to the journal, or to stdout or stderr under any name."""
    stream = getattr(handler, "stream", None)
    if stream is sys.stdout or stream is sys.stderr or type(handler).__name__ in _PRINTING_CLASSES:
        return True
    try:
        descriptor = stream.fileno()  # type: ignore[union-attr]
        return os.path.sameopenfile(descriptor, _STDOUT) or os.path.sameopenfile(descriptor, _STDERR)
    except (AttributeError, OSError, ValueError):
        # The handler has no stream, or that is not an open file.
        return False
