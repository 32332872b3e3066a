"""Logging that is safe with a handler that writes to the database. Such a handler fails on a replica."""

import logging
import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from traceback import walk_stack
from typing import Any

from litefs_django.db import current_request

_is_logging: ContextVar[bool] = ContextVar("litefs_django_logging", default=False)


class SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """A handler can neither raise an error in the caller, nor stop the current request."""

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        if not self.isEnabledFor(level):
            return
        # The record names the caller of this method.
        write = partial(self.logger.log, level, msg, *args, stacklevel=3, **kwargs)
        log_or_print(write, str(msg) % args if args else str(msg))


logger = SafeLogger(logging.getLogger("litefs_django.db"))


def log_or_print(write: Callable[[], None], text: str) -> None:
    """Call `write`, which logs the text. Print the text if that fails."""
    if _is_logging.get():
        # A handler's own write has caused this record, and would cause it again.
        _print(text)
        return
    token = _is_logging.set(True)
    try:
        with current_request.suspended():
            write()
    except Exception as error:
        _print(f"{text} (a log handler has failed: {error})")
    finally:
        _is_logging.reset(token)


def print_unsaved_record() -> None:
    """If the caller runs in a log handler, print its record. Call this if the handler's statement has no effect."""
    if _is_logging.get():  # `log_or_print` does that
        return
    record = _find_record()
    # One record can pass several handlers, and one error several callers.
    if record is not None and logging.lastResort is not None and not hasattr(record, "_litefs_is_printed"):
        record._litefs_is_printed = True
        logging.lastResort.handle(record)


def _find_record() -> logging.LogRecord | None:
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code is logging.Handler.handle.__code__:
            record: logging.LogRecord = frame.f_locals["record"]
            return record
    return None


def _print(text: str) -> None:
    if logging.lastResort is not None:
        logging.lastResort.handle(logging.makeLogRecord({"msg": text}))
