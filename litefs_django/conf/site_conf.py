"""Typed access to `settings.LITEFS`, cached until a test overrides the settings."""

import json
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import lru_cache
from pathlib import Path
from traceback import walk_stack
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db.utils import load_backend
from django.dispatch import receiver

from litefs_django.conf import media_root
from litefs_django.conf.directories import real_shared_path
from litefs_django.conf.parse import parse_settings
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.conf.validators import is_in_memory_name
from litefs_django.system.errors import SettingProblem, SettingsError
from litefs_django.system.extras import install_command, missing_packages
from litefs_django.system.mount_table import is_mounted

ENGINE = "litefs_django.db.backends.sqlite3"

_TESTSERVER = "django.core.management.commands.testserver"
# For each test runner: its module, and a module and a function that are on the stack while it runs.
_TEST_RUNNERS = (
    ("pytest_django", "_pytest.config", "_prepareconfig"),
    ("pytest_django", "_pytest.main", "pytest_cmdline_main"),
    (_TESTSERVER, _TESTSERVER, "handle"),
)
# The values of SESSION_ENGINE that do not write to the database.
_SESSIONS_ELSEWHERE = [f"django.contrib.sessions.backends.{kind}" for kind in ("cache", "file", "signed_cookies")]
# An environment variable, set for the server with which a deploy tries a release. No visitor reaches it.
TRIAL = "LITEFS_TRIAL"
# The keys of LITEFS that `settings_for_directories` leaves out.
_NOT_FOR_DIRECTORIES = ("ALERTS", "BACKUP", "BACKUP_KEEP", "LITEFS_YML", "METRICS", "READS", "WRITES")

# By alias, the NAME of each database before a test runner can have replaced it.
_names_at_setup: dict[str, object] = {}
_has_test_runner = False  # for the runner's other threads, whose stacks do not show it


def uses_litefs(database: Mapping[str, Any]) -> bool:
    """Return True if the database has this app's ENGINE, or one that extends it."""
    return _is_litefs_engine(str(database.get("ENGINE") or ""))


@lru_cache
def _is_litefs_engine(engine: str) -> bool:
    if engine == ENGINE:
        return True
    if not engine or engine.startswith("django.db.backends."):
        return False
    try:
        return hasattr(load_backend(engine).DatabaseWrapper, "is_on_litefs")
    except ImproperlyConfigured:  # Django reports it
        return False


@lru_cache(maxsize=1)
def read() -> LiteFSSettings:
    """Return the validated settings. Raise SettingsError, which lists all problems."""
    names = {
        alias: _name_on_mount(entry)
        for alias, entry in databases().items()
        if not _is_in_memory_for_tests(alias, entry)
    }
    if not hasattr(settings, "LITEFS"):
        hint = "Write LITEFS = {...} in the settings. For a single machine, LITEFS = {} is enough."
        raise SettingsError([SettingProblem("E005", "LITEFS", "is missing.", hint)])
    found = parse_settings(media_root.with_default(settings.LITEFS), names)
    if found.enabled:
        problem = _missing_extra(found)
        if problem:
            raise SettingsError([problem])
    if TRIAL in os.environ:
        # A replica must try its own copy of the release. The primary still runs the old one.
        return replace(found, reads=("*",))
    return found


def _name_on_mount(database: Mapping[str, Any]) -> object:
    """Return NAME. If that is the path of a copy (db/real_names.py), return only the file name."""
    return Path(database["NAME"]).name if "LITEFS_COPY" in database else database.get("NAME")


def get_settings() -> LiteFSSettings:
    """Return the validated settings. Raise ImproperlyConfigured, which lists all problems."""
    try:
        return read()
    except SettingsError as error:
        raise ImproperlyConfigured(str(error)) from error


def _missing_extra(settings: LiteFSSettings) -> SettingProblem | None:
    """Return a problem if packages are required but not installed."""
    for extra, key, value, is_used in (
        ("backup", "BACKUP", settings.backup, settings.backup is not None),
        ("alerts", "ALERTS", "URLS", settings.alerts and settings.alerts.urls),
    ):
        if not is_used:
            continue
        if missing := missing_packages(extra):
            verb = "is" if len(missing) == 1 else "are"
            return SettingProblem(
                "E050",
                f'LITEFS["{key}"]',
                f"{value!r} needs {' and '.join(missing)}, which {verb} not installed here.",
                f"Run: {install_command(missing)}",
            )
    return None


def is_enabled_in_settings() -> bool:
    """Return False if LITEFS["ENABLED"] is False, or if only the app is installed. Databases are then plain files."""
    try:
        configured: object = settings.LITEFS
    except AttributeError:
        return bool(databases())
    return not (isinstance(configured, Mapping) and configured.get("ENABLED") is False)


def is_enabled() -> bool:
    """Return False if LITEFS["ENABLED"] is False, or in tests without a TEST NAME. LITEFS is then ignored."""
    return is_enabled_in_settings() and (not is_test_run() or any(map(_has_test_file, settings.DATABASES.values())))


def is_test_run() -> bool:
    """Return True if this process runs tests, or `testserver`.

    pytest-django sets up the test environment only after it has imported the tests, which may load the application.
    """
    global _has_test_runner
    if not _has_test_runner and _is_called_by_test_runner():
        _has_test_runner = True
    return _has_test_runner or _is_in_test_environment()


def _is_called_by_test_runner() -> bool:
    """Return True if a test runner is on the stack.

    An imported runner proves nothing: a page that lists all commands imports `testserver`.
    """
    wanted = [(module, function) for runner, module, function in _TEST_RUNNERS if runner in sys.modules]
    if not wanted:
        return False
    frames = (frame for frame, _ in walk_stack(sys._getframe()))
    return any((frame.f_globals.get("__name__"), frame.f_code.co_name) in wanted for frame in frames)


def is_loaded_by_server() -> bool:
    """Return True if wsgi.py or asgi.py is setting Django up. With runserver, manage.py has done that before."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe()))
    return any(name.rpartition(".")[2] in ("wsgi", "asgi") for name in modules)


def _is_in_test_environment() -> bool:
    # A test environment has imported this module. Importing it here would be slow.
    test_utils = sys.modules.get("django.test.utils")
    return hasattr(getattr(test_utils, "_TestState", None), "saved_data")


def _has_test_file(database: Mapping[str, Any]) -> bool:
    """Return True if the tests use a file on LiteFS, because of a TEST NAME in the settings."""
    name = database.get("TEST", {}).get("NAME")
    return bool(name) and uses_litefs(database) and not is_in_memory_name(str(name))


def databases() -> dict[str, dict[str, Any]]:
    """Return the entries of DATABASES that use LiteFS."""
    return {alias: database for alias, database in settings.DATABASES.items() if uses_litefs(database)}


def database_files() -> dict[str, Any]:
    """Return the NAME of each database on LiteFS, except those that Django's test runner has put into memory."""
    return {alias: database.get("NAME") for alias, database in databases().items() if not is_in_memory(database)}


def unguarded_files() -> dict[str, Path]:
    """Return the path of each database that another ENGINE opens on a LiteFS mount."""
    others = {alias: entry for alias, entry in settings.DATABASES.items() if not uses_litefs(entry)}
    return files_on_mounts({alias: entry for alias, entry in others.items() if "sqlite" in str(entry.get("ENGINE"))})


def files_on_mounts(entries: Mapping[str, Mapping[str, Any]]) -> dict[str, Path]:
    """Return the path of each entry of DATABASES whose NAME leads to a LiteFS mount."""
    if sys.platform != "linux":
        return {}
    paths = {}
    for alias, database in entries.items():
        if is_in_memory(database):
            continue
        with suppress(OSError):  # some sandboxes have no /proc
            path = Path(database.get("NAME") or "").absolute()
            # Look for a link only outside of the mount, which may hang.
            if not _is_on_mount(path) and path.is_symlink():
                path = path.parent / path.readlink()
            if _is_on_mount(path):
                paths[alias] = path
    return paths


def _is_on_mount(path: Path) -> bool:
    return is_mounted(real_shared_path(path.parent))


def is_in_memory(database: Mapping[str, Any]) -> bool:
    return is_in_memory_name(str(database.get("NAME") or ""))


def prepare_tests() -> None:
    """Store each NAME in DATABASES when Django starts, before test databases replace it.

    Set each missing TEST NAME to ":memory:". Otherwise, pytest-django sets a file name under pytest-xdist.
    """
    _names_at_setup.update((alias, database.get("NAME")) for alias, database in settings.DATABASES.items())
    for database in databases().values():
        test = database.setdefault("TEST", {})
        test["NAME"] = test.get("NAME") or ":memory:"


class _SecretURL(str):
    """A string that hides its value in repr()."""

    def __repr__(self) -> str:
        return repr("*" * 20)


def hide_alert_urls() -> None:
    """Keep the URLs in ALERTS out of Django's debug page and error mails, which hide only keys such as "SECRET"."""

    def hidden(value: object) -> object:
        if isinstance(value, (list, tuple)):
            return list(map(hidden, value))
        return _SecretURL(value) if isinstance(value, str) and "://" in value else value

    configured: object = getattr(settings, "LITEFS", None)
    if not isinstance(configured, dict):
        return
    alerts = configured.get("ALERTS")
    if isinstance(alerts, Mapping):
        configured["ALERTS"] = {key: hidden(value) for key, value in alerts.items()}


def _is_in_memory_for_tests(alias: str, database: Mapping[str, Any]) -> bool:
    """Return True if an in-memory database belongs to a test. In production each process would have its own.

    That is the case in a test environment, or if NAME has changed since Django started: `testserver` changes it without
    a test environment.
    """
    has_changed = database.get("NAME") != _names_at_setup.get(alias, database.get("NAME"))
    return is_in_memory(database) and (has_changed or _is_in_test_environment())


def writes_session_in_each_request() -> bool:
    """Return True if Django saves the session to the database in each request that has one."""
    return bool(settings.SESSION_SAVE_EVERY_REQUEST) and settings.SESSION_ENGINE not in _SESSIONS_ELSEWHERE


def plain_file_path(name: str | Path) -> Path:
    """Return the path of a database if LITEFS["ENABLED"] is False. A new one is in BASE_DIR."""
    return next(iter(plain_files_with_data(name)), in_base_directory(name))


def plain_files_with_data(name: str | Path) -> list[Path]:
    """Return the files that a NAME can mean, and that are not empty.

    Django's own backends look for a relative NAME in the working directory, so a site may have its data there.
    """
    if is_enabled_in_settings() and _is_in_mount_path(name):
        name = Path(name).name  # db/real_names.py may have added the directory
    paths = [in_base_directory(name)]
    if not os.path.isabs(name) and os.path.realpath(name) != os.path.realpath(paths[0]):
        paths.append(Path(name).absolute())
    return [path for path in paths if os.path.isfile(path) and os.path.getsize(path)]


def in_base_directory(name: str | Path) -> Path:
    """Return the path of a NAME in BASE_DIR, also for one on the mount. Any other absolute path stays as it is."""
    if _is_in_mount_path(name):
        name = Path(name).name
    return Path(getattr(settings, "BASE_DIR", "")) / name


def _is_in_mount_path(name: str | Path) -> bool:
    path = Path(name)
    return path.is_absolute() and path.parent == Path(getattr(settings, "LITEFS", {}).get("MOUNT_PATH", "/litefs"))


def settings_for_directories() -> str:
    """Return JSON with the settings of the shared directories' process, which does not load the site."""

    def as_json(value: object) -> object:
        if isinstance(value, timedelta):
            return value.total_seconds()
        return dict(value) if isinstance(value, Mapping) else str(value)

    complete = media_root.with_default(getattr(settings, "LITEFS", {}))
    litefs = {key: value for key, value in complete.items() if key not in _NOT_FOR_DIRECTORIES}
    values = {
        "LITEFS": litefs | {"FORWARDING": "forward"},
        "DATABASES": {entry.alias: {"ENGINE": ENGINE, "NAME": entry.name} for entry in read().databases},
        "ALLOWED_HOSTS": list(settings.ALLOWED_HOSTS),
    }
    return json.dumps(values, default=as_json)


@receiver(setting_changed)
def _forget(*, setting: str, **kwargs: object) -> None:
    if setting in ("LITEFS", "DATABASES", "BASE_DIR", "MEDIA_ROOT", "STATIC_ROOT", "STORAGES"):
        read.cache_clear()
