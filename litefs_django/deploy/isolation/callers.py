"""Finds out which part of the site is running, mostly from the stack of the calling thread."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import FrameType
from typing import Any

_AWAITED = ("django.core.handlers", "concurrent.futures", "multiprocessing.pool")  # modules whose threads do work

_running_migrations: list[str] = []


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
    """Return the name of the migration that this process is applying, or "". A migration may start threads."""
    try:
        return _running_migrations[-1]
    except IndexError:  # no test beforehand, because another thread may end the migration meanwhile
        return ""


def track_migrations(around: Callable[[], AbstractContextManager[None]] = nullcontext) -> None:
    """Let `running_migration` know each migration and signal receiver. Run each migration in the context `around`."""
    from django.db.migrations.executor import MigrationExecutor
    from django.db.models.signals import post_migrate, pre_migrate

    apply = MigrationExecutor.apply_migration

    def apply_migration(self: MigrationExecutor, state: Any, migration: Any, *args: Any, **kwargs: Any) -> Any:
        # The name comes first, so that a refusal that `around` records has it.
        with _running(str(migration)), around():
            return apply(self, state, migration, *args, **kwargs)

    MigrationExecutor.apply_migration = apply_migration  # type: ignore[method-assign]
    pre_migrate.send = _running("a receiver of pre_migrate")(pre_migrate.send)  # type: ignore[method-assign]
    post_migrate.send = _running("a receiver of post_migrate")(post_migrate.send)  # type: ignore[method-assign]


@contextmanager
def _running(name: str) -> Iterator[None]:
    _running_migrations.append(name)
    try:
        yield
    finally:
        _running_migrations.remove(name)


def _frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
