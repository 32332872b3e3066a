"""The offline settings for the deploy's checks. Mail and cache settings stay, because the checks inspect them."""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from django.apps import AppConfig

from litefs_django.deploy import layout
from litefs_django.deploy.isolation import guard, libraries
from litefs_django.deploy.isolation.rules import Isolation

_isolation = Isolation.inherited()
globals().update(guard.load_settings(_isolation, layout.OFFLINE_SETTINGS))
os.environ[layout.REHEARSAL] = "1"  # only now, so that the settings are those of the machines


def _pretend_directory(name: str | Path) -> None:
    """Give a directory of the machines a stand-in. They run the system checks again, and so find it if it is missing.

    A directory in or beside the release gets none, because the copy shows whether the machines will have it.
    """
    path = Path(os.path.realpath(name))
    if not _isolation.may_write(str(path)) or path.is_relative_to(Path.home().resolve()):
        with suppress(OSError):  # the check reports a path that cannot be a directory
            os.makedirs(name, exist_ok=True)


# Django requires these directories, and does not create them. This process still starts, so it changes nothing real.
for _setting in ("FILE_UPLOAD_TEMP_DIR", "SESSION_FILE_PATH"):
    if globals().get(_setting):
        _pretend_directory(globals()[_setting])

_create = AppConfig.create


def _create_tolerant(entry: str) -> AppConfig:
    """Replace AppConfig.create, so that a refusal of the isolation ends only that app's `ready()`."""
    app = _create(entry)
    app.ready = partial(_run_until_refused, app.ready)  # type: ignore[method-assign]
    return app


def _run_until_refused(ready: Callable[[], None]) -> None:
    """Let the checks continue without the rest of a `ready()` that needs a service. The machines run all of it."""
    before = len(_isolation.attempts())
    try:
        with libraries.explaining_failure(_isolation):
            ready()
    except Exception:
        if len(_isolation.attempts()) == before:
            raise


AppConfig.create = _create_tolerant  # type: ignore[method-assign]
