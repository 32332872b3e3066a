"""Finds out from the stack which part of the site is running."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from types import FrameType

_AWAITED = ("django.core.handlers", "concurrent.futures", "multiprocessing.pool")  # modules whose threads do work
_SIGNALS = {"emit_pre_migrate_signal": "pre_migrate", "emit_post_migrate_signal": "post_migrate"}


def is_loading_settings() -> bool:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is None or not settings.configured


def is_starting() -> bool:
    """Return True until the apps are ready, and during each later import."""
    apps = getattr(sys.modules.get("django.apps.registry"), "apps", None)
    if apps is None or not apps.ready:
        return True
    return any(frame.f_code.co_name == "_find_and_load" for frame in _frames(sys._getframe()))


def is_logging() -> bool:
    return any(_module(frame).partition(".")[0] in ("logging", "loguru") for frame in _frames(sys._getframe()))


def is_reporting() -> bool:
    """Return True for logs, error reports, and background threads like Sentry's. No result depends on them."""
    if not threading.main_thread().is_alive():  # in a function for atexit
        return True
    frames = list(_frames(sys._getframe()))
    if is_logging() or any(frame.f_code.co_name == "response_for_exception" for frame in frames):
        return True
    return threading.current_thread().daemon and not any(_module(frame).startswith(_AWAITED) for frame in frames)


def is_called_by(module: str) -> bool:
    return any(_module(frame) == module for frame in _frames(sys._getframe()))


def running_migration() -> str:
    """Return the name of the migration that the main thread is applying, or ""."""
    for frame in _frames(sys._current_frames().get(threading.main_thread().ident or 0)):
        function = frame.f_code.co_name
        if function == "apply_migration" and "migration" in frame.f_locals:
            return str(frame.f_locals["migration"])
        if function in _SIGNALS:
            return f"a receiver of {_SIGNALS[function]}"
    return ""


def _frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
