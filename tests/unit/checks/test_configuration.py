import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from django.core import checks as django_checks
from pytest_django import Settings

from litefs_django.checks import configuration
from litefs_django.management.findings import SUBJECTS
from tests.support.machine import ROOT
from tests.support.markdown import section
from tests.unit.checks.registered import run_check
from tests.unit.configuring import ONE_NODE, OTHER_ENGINES, OURS, TWO_NODES, Check, Configure, all_checks, ids, run


def test_each_mistake_in_settings_is_reported(configure: Configure) -> None:
    configure(
        {
            "NODE": "c",
            "NODES": {"a": {"ADDRESS": "10.0.0.1"}, "b": {}},
            "MOUNTPATH": "/litefs",
            "MAX_LAG": "10s",
            "RETENTION": 0,
            "DATA_PATH": "/litefs/data",
            "LITEFS_YML": {"exec": "app"},
        },
        default={**OURS, "NAME": "a/b"},
    )
    messages = run()
    assert sorted(ids(messages)) == ["E002", "E003", "E004", "E005", "E006", "E007", "E008"]
    assert all(message.level == django_checks.ERROR and message.hint for message in messages)
    by_id = dict(zip(ids(messages), messages, strict=True))
    assert by_id["E002"].msg == 'LITEFS["MOUNTPATH"]: is not a known key.'
    assert by_id["E002"].hint == "Did you mean 'MOUNT_PATH'?"


def test_valid_settings(configure: Configure, tmp_path: Path, settings: Settings) -> None:
    settings.MIDDLEWARE = ["litefs_django.middleware.LiteFSMiddleware"]
    litefs = {**TWO_NODES, "FORWARDING": "replay", "MOUNT_PATH": str(tmp_path)}
    configure(litefs, default=OURS)
    assert run() == []


@pytest.mark.parametrize("check", all_checks(), ids=lambda check: check.__name__)
def test_nothing_is_checked_if_litefs_is_disabled(check: Check, configure: Configure) -> None:
    configure({"ENABLED": False, "MOUNT_PATH": "/", "BINARY": "/none"}, default=OURS, other={**OURS, "NAME": "a/b"})
    assert check(None) == []


@pytest.mark.parametrize(
    "check",
    [each for each in all_checks() if each is not configuration.check_settings],
    ids=lambda check: check.__name__,
)
def test_other_checks_skip_invalid_settings(check: Check, configure: Configure) -> None:
    configure({"MOUNT_PATH": 5}, default=OURS, other={"ENGINE": "django.db.backends.sqlite3", "NAME": "x"})
    assert check(None) == []


def manage(directory: Path, *arguments: str, settings_text: str) -> subprocess.CompletedProcess[str]:
    """Run a management command with the settings of the tests plus `settings_text`."""
    (directory / "changed.py").write_text(f"from tests.unit.settings import *\n{settings_text}\n")
    return subprocess.run(
        [sys.executable, *(arguments if arguments[0] == "-c" else ("-m", "django", *arguments))],
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "changed", "PYTHONPATH": f"{directory}:{ROOT}"},
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
    )


class TestInMemory:
    """An in-memory NAME is a mistake in the settings, but not if Django's test runner sets it."""

    SETTINGS = "DATABASES['default'] |= {{'NAME': {!r}}}\n"

    @pytest.mark.parametrize(
        "name", [":memory:", "file:x?mode=memory&cache=shared", "file:memorydb_default?mode=memory&cache=shared"]
    )
    def test_in_memory_name_in_settings(self, tmp_path: Path, name: str) -> None:
        result = manage(tmp_path, "check", settings_text=self.SETTINGS.format(name))
        assert result.returncode == 1
        assert (
            f'(litefs_django.E007) DATABASES["default"]["NAME"]: \'{name}\' is an in-memory database' in result.stderr
        )
        assert "Write a file name like 'db.sqlite3'" in result.stderr
        assert "Traceback" not in result.stderr

    @pytest.mark.parametrize("case", ["TestCase", "SimpleTestCase"])
    def test_in_memory_name_from_test_runner(self, tmp_path: Path, case: str) -> None:
        """SimpleTestCase creates no test database, so NAME does not change."""
        (tmp_path / "test_project.py").write_text(
            f"from django.test import {case}\n\nclass Tests({case}):\n    def test_nothing(self): pass\n"
        )
        result = manage(tmp_path, "test", settings_text=self.SETTINGS.format(":memory:"))
        assert result.returncode == 0, result.stderr
        assert "E007" not in result.stderr

    @pytest.mark.parametrize("test", [None, "file:mine?mode=memory&cache=shared"])
    def test_in_memory_name_from_testserver(self, tmp_path: Path, test: str | None) -> None:
        """`testserver` creates a test database without a test environment, then runs the checks."""
        result = manage(
            tmp_path,
            "-c",
            "import django; django.setup()\n"
            "from django.core.management import call_command\n"
            "from django.db import connection\n"
            "connection.creation.create_test_db(verbosity=0)\n"
            "assert 'mode=memory' in connection.settings_dict['NAME']\n"
            "call_command('check')\n",
            settings_text=self.SETTINGS.format("db.sqlite3") + f"DATABASES['default']['TEST'] = {{'NAME': {test!r}}}",
        )
        assert result.returncode == 0, result.stderr
        assert "no issues" in result.stdout


class TestMountPath:
    def test_directory_with_files(self, configure: Configure, tmp_path: Path) -> None:
        for name in "abcdef":
            (tmp_path / name).write_text("data")
        (tmp_path / "an-empty-file").touch()
        configure({**ONE_NODE, "MOUNT_PATH": str(tmp_path)})
        (message,) = configuration.check_mount_path(None)
        assert ids([message]) == ["E009"]
        assert str(tmp_path) in message.msg
        assert message.msg.endswith(": a, b, c, d, e, ...")

    @pytest.mark.parametrize("name", ["empty", "missing"])
    def test_empty_or_missing_directory(self, configure: Configure, tmp_path: Path, name: str) -> None:
        (tmp_path / "empty").mkdir()
        configure({**ONE_NODE, "MOUNT_PATH": str(tmp_path / name)})
        assert configuration.check_mount_path(None) == []


class TestOverlaps:
    """Paths that overlap through symbolic links."""

    @pytest.mark.parametrize(("key", "link"), [("RUN_PATH", "link"), ("DATA_PATH", "link"), ("RUN_PATH", "link/run")])
    @pytest.mark.parametrize("target", ["mnt", "mnt/x", "../{}/mnt/x", "second", "."])
    def test_link_into_mount(self, configure: Configure, tmp_path: Path, key: str, link: str, target: str) -> None:
        (tmp_path / "second").symlink_to("mnt")
        (tmp_path / "link").symlink_to(target.format(tmp_path.name))
        configure({**ONE_NODE, "MOUNT_PATH": str(tmp_path / "mnt"), key: str(tmp_path / link)})
        messages = configuration.check_overlaps(None)
        if target == "." and link == "link/run":
            assert messages == []
        else:
            (message,) = messages
            assert ids([message]) == ["E020"]
            assert message.msg.startswith(f"LITEFS[\"{key}\"]: '{tmp_path / link}' resolves to '{tmp_path}")

    def test_mount_path_through_link(self, configure: Configure, tmp_path: Path) -> None:
        (tmp_path / "link").symlink_to(".")
        configure({**ONE_NODE, "MOUNT_PATH": str(tmp_path / "link/mnt"), "RUN_PATH": str(tmp_path / "mnt/run")})
        assert ids(configuration.check_overlaps(None)) == ["E020"]

    @pytest.mark.parametrize("target", ["elsewhere", "loop", "/"])
    def test_link_outside_mount(self, configure: Configure, tmp_path: Path, target: str) -> None:
        (tmp_path / "loop").symlink_to("loop")
        (tmp_path / "link").symlink_to(target)
        configure({**ONE_NODE, "MOUNT_PATH": str(tmp_path / "mnt"), "RUN_PATH": str(tmp_path / "link/run")})
        assert configuration.check_overlaps(None) == []


class TestBackupPath:
    @pytest.mark.parametrize(
        ("directory", "key"),
        [
            ("mnt/x", "MOUNT_PATH"),
            ("data", "DATA_PATH"),
            ("link/back%20up", "DATA_PATH"),
            ("elsewhere", None),
            ("", None),
        ],
    )
    def test_directory(self, configure: Configure, tmp_path: Path, directory: str, key: str | None) -> None:
        (tmp_path / "link").symlink_to("data")
        paths = {"MOUNT_PATH": str(tmp_path / "mnt"), "DATA_PATH": str(tmp_path / "data")}
        configure({**ONE_NODE, **paths, "BACKUP": f"file://{tmp_path}/{directory}"})
        messages = configuration.check_backup_path(None)
        assert ids(messages) == (["E006"] if key else [])
        assert all(f'is in LITEFS["{key}"]' in message.msg for message in messages)

    def test_object_storage(self, configure: Configure) -> None:
        configure({**ONE_NODE, "BACKUP": "s3://bucket/var/lib/litefs"})
        assert configuration.check_backup_path(None) == []


class TestMountedEngines:
    def test_database_on_mount(self, configure: Configure) -> None:
        stock = "django.db.backends.sqlite3"
        configure({**ONE_NODE, "MOUNT_PATH": "/mnt/x"}, other={"ENGINE": stock, "NAME": "/mnt/x/db.sqlite3"})
        (message,) = configuration.check_mounted_engines(None)
        assert ids([message]) == ["E017"]
        assert message.msg.startswith('DATABASES["other"]["ENGINE"]: ')

    def test_database_outside_mount(self, configure: Configure) -> None:
        stock = "django.db.backends.sqlite3"
        configure({**ONE_NODE, "MOUNT_PATH": "/mnt/x"}, other={"ENGINE": stock, "NAME": "/mnt/y/db.sqlite3"})
        assert configuration.check_mounted_engines(None) == []


class TestEngines:
    @pytest.mark.parametrize(
        "engine", ["django.db.backends.sqlite3", "django.contrib.gis.db.backends.spatialite", "pool.backends.sqlite3"]
    )
    def test_other_sqlite_backend_in_cluster(self, configure: Configure, engine: str) -> None:
        configure(TWO_NODES, default=OURS, other={"ENGINE": engine, "NAME": "x"})
        (message,) = run_check(configuration.engine_warnings)
        assert ids([message]) == ["W001"]
        assert message.msg.startswith('DATABASES["other"]["ENGINE"]: ')

    @pytest.mark.parametrize(
        ("litefs", "other"),
        [
            (ONE_NODE, {"ENGINE": "django.db.backends.sqlite3", "NAME": "x"}),
            (TWO_NODES, {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}),
            (TWO_NODES, {"ENGINE": "django.db.backends.postgresql", "NAME": "x"}),
            (TWO_NODES, {**OURS, "NAME": "x"}),
            (TWO_NODES, {}),
        ],
    )
    def test_valid_engines(self, configure: Configure, litefs: dict[str, Any], other: dict[str, Any]) -> None:
        configure(litefs, default=OURS, other=other)
        assert run_check(configuration.engine_warnings) == []

    @pytest.mark.parametrize("engine", OTHER_ENGINES)
    def test_engines_that_extend_ours(self, configure: Configure, engine: str) -> None:
        configure({**TWO_NODES, "MOUNT_PATH": "/mnt/x"}, default={"ENGINE": engine, "NAME": "/mnt/x/db.sqlite3"})
        assert set(ids(run())) == {"W031"}  # neither E017 nor W001


def test_every_id_is_documented_once() -> None:
    page = (ROOT / "docs" / "reference" / "checks.md").read_text()
    text = section(page, "Errors") + section(page, "Warnings")
    documented = re.findall(r"^- `litefs_django\.([EW]\d{3})`", text, re.MULTILINE)
    folders = [ROOT / "litefs_django" / name for name in ("checks", "conf", "files", "litefs")]
    sources = [source for folder in folders for source in folder.rglob("*.py")]
    used = {code for source in sources for code in re.findall(r'"(?:litefs_django\.)?([EW]\d{3})"', source.read_text())}
    assert documented == sorted(used)


def test_litefs_check_runs_each_check_once() -> None:
    subjects = {f"litefs_{subject}" for subject in SUBJECTS}
    for check in all_checks():
        assert len(subjects.intersection(check.tags)) == 1, check


@pytest.mark.parametrize("command", [["check"], ["check", "--database", "default"]], ids=" ".join)
def test_manage_py_check_reports_mistakes(tmp_path: Path, command: list[str]) -> None:
    """Django loads and checks the models first, which needs the backend despite its wrong settings."""
    (tmp_path / "documents").mkdir()
    (tmp_path / "documents" / "__init__.py").touch()
    (tmp_path / "documents" / "models.py").write_text(
        "from django.db import models\n\n\nclass Document(models.Model):\n    content = models.JSONField()\n"
    )
    text = "LITEFS |= {'RETENTION': 0, 'MOUNTPATH': '/x'}\nINSTALLED_APPS += ['documents']"
    result = manage(tmp_path, *command, settings_text=text)
    assert result.returncode == 1
    assert '(litefs_django.E004) LITEFS["RETENTION"]: 0 is not between 1 and' in result.stderr
    assert '(litefs_django.E002) LITEFS["MOUNTPATH"]: ' in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    ("init_command", "ignored"),
    [
        ("PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA auto_vacuum = none; PRAGMA page_size=4096;", ""),
        ("PRAGMA wal_autocheckpoint = 1000; SELECT 1; nonsense", ""),
        ("PRAGMA cache_size = 1; PRAGMA wal_autocheckpoint = 0", "PRAGMA wal_autocheckpoint = 0 has"),
        (
            "PRAGMA journal_mode(delete);PRAGMA locking_mode=EXCLUSIVE",
            "PRAGMA journal_mode(delete) and PRAGMA locking_mode=EXCLUSIVE have",
        ),
    ],
)
def test_init_command(configure: Configure, init_command: str, ignored: str) -> None:
    configure(ONE_NODE, default=OURS | {"OPTIONS": {"init_command": init_command}})
    messages = configuration.check_init_commands(None)
    assert ids(messages) == (["W011"] if ignored else [])
    assert all(f"on LiteFS, {ignored} no effect." in message.msg for message in messages)
    configure({"ENABLED": False}, default=OURS | {"OPTIONS": {"init_command": init_command}})
    assert configuration.check_init_commands(None) == []


@pytest.mark.parametrize(
    ("options", "text"),
    [({"group_commit": "no"}, "['group_commit'] is 'no'"), ({"autocommit": True}, "not contain ['autocommit']")],
)
def test_invalid_options(configure: Configure, options: dict[str, Any], text: str) -> None:
    configure(ONE_NODE, default=OURS | {"OPTIONS": options}, other=OURS | {"NAME": "b", "OPTIONS": {"timeout": 9}})
    (message,) = configuration.check_options(None)
    assert (message.id, text in message.msg) == ("litefs_django.E021", True)
