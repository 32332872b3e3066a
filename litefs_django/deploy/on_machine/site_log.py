"""Prints the warnings and errors of Django and litefs_django to stderr, which is the journal.

Without DEBUG, Django's default LOGGING only mails errors to ADMINS, and discards the rest.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator

from django.http import HttpRequest

_FAMILIES = ("django", "litefs_django")
_SECURITY = "django.security"
_MAX_REFUSALS = 60  # lines for each logger and status, in each window
_WINDOW = 60.0  # seconds
_MAX_PATH = 200  # characters
_MAX_REASON = 500
_MAX_LINE = 2000  # the journal would split a much longer line, and the rest would look like a new one
_STDOUT = 1
_STDERR = 2
_PRINTING_CLASSES = ("JournalHandler", "JournaldLogHandler", "RichHandler")  # of other packages; they have no `stream`


def print_warnings() -> None:
    """Add to the site's LOGGING, whose handlers get the same records as before. Call this after django.setup()."""
    for name in _FAMILIES:
        logging.getLogger(name).addHandler(_handler)
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if not isinstance(logger, logging.Logger) or name.partition(".")[0] not in _FAMILIES:
            continue
        if logger.disabled:
            # A LOGGING that omits "disable_existing_loggers" has this effect.
            _enable(logger)
        elif not logger.propagate and not _is_silenced(logger):
            logger.addHandler(_handler)


def _enable(logger: logging.Logger) -> None:
    """Print the logger's records, but keep them from the handlers above it. Those of its children still pass."""

    def divert(record: logging.LogRecord) -> bool:
        if record.levelno >= _handler.level:
            _handler.write(record)
        return False

    logger.disabled = False
    logger.addFilter(divert)


def _is_silenced(logger: logging.Logger) -> bool:
    """Return True if it is silenced as Django's manual shows for django.security.DisallowedHost."""
    if not logger.name.startswith(_SECURITY):
        return False
    return all(isinstance(handler, logging.NullHandler) for handler in logger.handlers)


class _Handler(logging.Handler):
    """Prints a record unless a handler of the site does. Only a record's first line begins without a space."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._refusals = Counter[tuple[str, object]]()
        self._window_end = 0.0

    def emit(self, record: logging.LogRecord) -> None:
        handlers = _handlers_of(logging.getLogger(record.name))
        if not any(_prints(handler, record) for handler in handlers):
            self.write(record)
        elif _is_refusal(record):
            _mark_as_logged(record)

    def write(self, record: logging.LogRecord) -> None:
        try:
            if lines := self._as_lines(record):
                text = "\n  ".join(map(_as_one_line, lines))
                sys.stderr.write(f"{record.levelname} {record.name} | {text}\n")
                sys.stderr.flush()
        except Exception:
            self.handleError(record)

    def _as_lines(self, record: logging.LogRecord) -> list[str]:
        if not _is_refusal(record):
            return self.format(record).split("\n")
        status = getattr(record, "status_code", None)
        request = getattr(record, "request", None)
        if status == 404 or getattr(request, "_litefs_refusal_logged", False):
            return []
        _mark_as_logged(record)
        count = self._count((record.name, status))
        if count > _MAX_REFUSALS:
            return []
        lines = [_describe_refusal(record, status, request)]
        if count == _MAX_REFUSALS:
            lines.append("Further refusals of this kind are omitted for up to a minute.")
        return lines

    def _count(self, kind: tuple[str, object]) -> int:
        """Count a refusal. Return the number of its kind in the current window."""
        now = time.monotonic()
        if now >= self._window_end:
            self._refusals.clear()
            self._window_end = now + _WINDOW
        self._refusals[kind] += 1
        return self._refusals[kind]


_handler = _Handler()


def _is_refusal(record: logging.LogRecord) -> bool:
    return getattr(record, "status_code", None) in range(400, 500) or record.name.startswith(_SECURITY)


def _mark_as_logged(record: logging.LogRecord) -> None:
    """Mark the record's request, because Django 5.2.0 logs a SuspiciousOperation again, as "Bad Request"."""
    request = getattr(record, "request", None)
    if hasattr(record, "status_code") and isinstance(request, HttpRequest):
        request._litefs_refusal_logged = True  # type: ignore[attr-defined]


def _describe_refusal(record: logging.LogRecord, status: object, request: object) -> str:
    reason = record.getMessage()
    error = record.exc_info[1] if record.exc_info else None
    detail = "" if error is None else str(error)
    if detail and detail != reason and not reason.startswith(f"{detail}: "):
        # Django's message lacks the text of some exceptions, such as PermissionDenied.
        reason = f"{reason[:_MAX_PATH]} ({detail})"
    if not status or not isinstance(request, HttpRequest):
        return reason[:_MAX_REASON]
    asked = f"{request.method} {request.path}"[:_MAX_PATH]
    address = request.META.get("REMOTE_ADDR") or "?"
    return f"Refused {asked} from {address} with {status}: {reason[:_MAX_REASON]}"


def _as_one_line(text: str) -> str:
    """Shorten the text and escape its control characters, so that a visitor cannot forge a line of the log."""
    return "".join(char if char.isprintable() else ascii(char).strip("'") for char in text[:_MAX_LINE])


def _handlers_of(logger: logging.Logger) -> Iterator[logging.Handler]:
    yield from logger.handlers
    if logger.propagate and logger.parent is not None:
        yield from _handlers_of(logger.parent)


def _prints(handler: logging.Handler, record: logging.LogRecord) -> bool:
    """Return True if the handler sends this record to the journal."""
    # A QueueHandler passes its records to the handlers of its listener.
    listener = getattr(handler, "listener", None)
    behind_queue = getattr(listener, "handlers", ())
    is_console = _is_console(getattr(handler, "stream", None)) or type(handler).__name__ in _PRINTING_CLASSES
    reaches_journal = is_console or any(_prints(each, record) for each in behind_queue)
    return reaches_journal and record.levelno >= handler.level and bool(handler.filter(record))


def _is_console(stream: object) -> bool:
    if stream is sys.stdout or stream is sys.stderr:
        return True
    try:
        descriptor = stream.fileno()  # type: ignore[attr-defined]
        return os.path.sameopenfile(descriptor, _STDOUT) or os.path.sameopenfile(descriptor, _STDERR)
    except (AttributeError, OSError, ValueError):
        # The stream is not an open file.
        return False
