"""Settings for Django's own test suite on one node: see `__main__.py`."""

from importlib import import_module
from pathlib import Path

from tests.support.project import settings as project

# The suite's own settings for SQLite: some tests assert what stands there.
globals().update((name, value) for name, value in vars(import_module("test_sqlite")).items() if name.isupper())

LITEFS = project.LITEFS
TEST_RUNNER = "tests.system.django_suite.runner.Runner"


def _database(alias: str) -> dict[str, object]:
    mount = Path(LITEFS["MOUNT_PATH"])
    return {
        "ENGINE": project.DATABASES["default"]["ENGINE"],
        "NAME": str(mount / f"{alias}.sqlite3"),
        "TEST": {"NAME": str(mount / f"test_{alias}.sqlite3")},
    }


DATABASES = {"default": _database("default"), "other": _database("other")}
