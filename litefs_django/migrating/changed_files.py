"""Intercepts this thread's changes of existing files, through Python's audit events."""

import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any

# The number of paths with which the arguments of each event begin.
_EVENTS = {
    "open": 1,
    "os.mkdir": 1,
    "os.remove": 1,
    "os.rename": 2,
    "os.truncate": 1,
    "shutil.rmtree": 1,
}
# The files of these modules are not the site's data.
_IGNORED = (
    "logging.",
    "loguru.",
    "importlib.",
    "django.core.cache.",
    "django.db.backends.",
    "litefs_django.db.backends.",
)


# Gets the name and the arguments of each of the _EVENTS during `watching_files`.
_listener: ContextVar[Callable[[str, tuple[Any, ...]], None] | None] = ContextVar("file_listener", default=None)


@contextmanager
def watching_files(check: Callable[[str], None]) -> Iterator[None]:
    """Call `check` before the block changes a file that it has not created. An exception prevents the change."""
    created: set[str] = set()

    def notice(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
            return
        if _is_ignored():
            return
        files = arguments[: _EVENTS[event]]
        # A number is the descriptor of a file that is open already.
        paths = [os.path.abspath(os.fsdecode(file)) for file in files if not isinstance(file, int)]
        created.update(path for path in paths if not os.path.lexists(path))
        can_change = os.path.exists if event in ("os.rename", "shutil.rmtree") else os.path.isfile
        changed = [path for path in paths if path not in created and can_change(path)]
        if changed:
            check(changed[0])

    _install_hook()
    token = _listener.set(notice)
    try:
        yield
    finally:
        _listener.reset(token)


@cache
def _install_hook() -> None:
    """Python cannot remove a hook, so one serves all watches."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _EVENTS:
            return
        listener = _listener.get()
        if listener is not None:
            listener(event, arguments)

    sys.addaudithook(hook)


def _is_ignored() -> bool:
    """Return True if one of the _IGNORED modules changes the file.

    An audit event does not name its cause, so look at the callers, up to the migration.
    """
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = f"{frame.f_globals.get('__name__')}."
        if module.startswith(_IGNORED):
            return True
        if module == "litefs_django.migrating.steps.":
            break
    return False
