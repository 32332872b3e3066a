"""At run time, NAME is the file that the backend opens. A test run keeps NAME, so each test starts a process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from litefs_django.conf.site_conf import ENGINE

SETTINGS = f"""
from pathlib import Path
BASE_DIR = Path(__file__).parent
SECRET_KEY = "x"
INSTALLED_APPS = ["litefs_django"]
DATABASES = {{"default": {{"ENGINE": "{ENGINE}", "NAME": "db.sqlite3"}}}}
DEFAULT = DATABASES["default"]
LITEFS = {{"MOUNT_PATH": "/nonexistent/mount", "DATA_PATH": "/nonexistent/data"}}
"""
START = """
import django
django.setup()
from django.conf import settings
from django.db import connection, connections
from litefs_django.conf import site_conf
"""
NAMES = 'print(repr(settings.DATABASES["default"]["NAME"]), repr(connection.settings_dict["NAME"]))'


def printed(base: Path, changes: str, code: str) -> str:
    """Run the code in a directory other than BASE_DIR."""
    (base / "site_settings.py").write_text(SETTINGS + changes)
    (base / "cwd").mkdir(exist_ok=True)
    variables = {"DJANGO_SETTINGS_MODULE": "site_settings", "PYTHONPATH": os.pathsep.join([str(base), *sys.path])}
    command = [sys.executable, "-c", START + code]
    return subprocess.check_output(command, cwd=base / "cwd", env=os.environ | variables, text=True).strip()


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ("", "'/nonexistent/mount/db.sqlite3'"),
        ('DEFAULT["NAME"] = Path("db.sqlite3")', "PosixPath('/nonexistent/mount/db.sqlite3')"),
        ('LITEFS["ENABLED"] = False', "'{base}/db.sqlite3'"),
        ('LITEFS["ENABLED"] = False; DEFAULT["NAME"] = "/nonexistent/mount/db.sqlite3"', "'{base}/db.sqlite3'"),
        ('DEFAULT["NAME"] = "data/db.sqlite3"', "'data/db.sqlite3'"),
        ('DEFAULT["NAME"] = ":memory:"', "':memory:'"),
        ('LITEFS["MOUNT_PATH"] = None', "'db.sqlite3'"),
    ],
)
@pytest.mark.slow
def test_name(tmp_path: Path, changes: str, expected: str) -> None:
    assert printed(tmp_path, changes, NAMES).split() == [expected.format(base=tmp_path)] * 2


def test_a_database_that_is_added_later(tmp_path: Path) -> None:
    code = """
connections.settings["shop"] = connections.settings["default"] | {"NAME": "shop.sqlite3"}
print(connections["shop"].settings_dict["NAME"])
"""
    assert printed(tmp_path, "", code) == "/nonexistent/mount/shop.sqlite3"


def test_a_reader_of_a_copy_does_not_get_the_original(tmp_path: Path) -> None:
    code = 'print(connection.settings_dict["NAME"], site_conf.read().databases[0].name)'
    found = printed(tmp_path, 'DEFAULT["LITEFS_COPY"] = BASE_DIR / "copies/db.sqlite3"', code)
    assert found == f"{tmp_path}/copies/db.sqlite3 db.sqlite3"


def test_a_file_that_litefs_would_ignore_is_still_found(tmp_path: Path) -> None:
    old = tmp_path / "cwd" / "db.sqlite3"
    old.parent.mkdir()
    old.write_text("data")
    assert printed(tmp_path, "", 'print(site_conf.plain_file_path(connection.settings_dict["NAME"]))') == str(old)


@pytest.mark.slow
@pytest.mark.parametrize("apps", [["huey.contrib.djhuey", "litefs_django"], ["litefs_django", "huey.contrib.djhuey"]])
@pytest.mark.parametrize(("options", "expected"), [({}, "db.sqlite3"), ({"name": "own"}, "own")])
def test_hueys_queue_keeps_its_name(tmp_path: Path, apps: list[str], options: dict[str, str], expected: str) -> None:
    huey = {"huey_class": "litefs_django.huey.DatabaseHuey", **options}
    code = "from huey.contrib.djhuey import HUEY; print(HUEY.name)"
    assert printed(tmp_path, f"INSTALLED_APPS = {apps}; HUEY = {huey}", code) == expected
