"""litefs_run without LiteFS. tests/cluster/run has the rest."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from tests.support.applications import python
from tests.support.machine import ROOT

MANAGE = ROOT / "tests/support/project/manage.py"


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """A project with ENABLED False and a database in tmp_path."""
    return {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "tests.support.project.settings",
        "LITEFS_TEST_LITEFS": json.dumps({"ENABLED": False, "MOUNT_PATH": "/nonexistent"}),
        "LITEFS_TEST_SETTINGS": json.dumps({"DATABASE": {"NAME": str(tmp_path / "db.sqlite3")}}),
        "PYTHONPATH": str(ROOT),
    }


def litefs_run(environment: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, str(MANAGE), "litefs_run", *arguments],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_disabled_the_command_replaces_the_process(environment: dict[str, str], tmp_path: Path) -> None:
    code = "import os, sys; print(os.getpid(), sys.argv[1:])"
    with subprocess.Popen(
        [sys.executable, str(MANAGE), "litefs_run", "--", *python(code, "-v", "--", "--migrate")],
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        output, said = process.communicate(timeout=60)
    assert output == f"{process.pid} ['-v', '--', '--migrate']\n"
    (note,) = said.splitlines()
    assert 'LITEFS["ENABLED"]' in note
    assert note.endswith(f"(default: {tmp_path}/db.sqlite3).")
    assert process.returncode == 0


@pytest.mark.slow
def test_disabled_exit_codes(environment: dict[str, str]) -> None:
    assert litefs_run(environment, "--", *python("raise SystemExit(3)")).returncode == 3
    killed = litefs_run(environment, "--", *python("import os, signal; os.kill(os.getpid(), signal.SIGKILL)"))
    assert killed.returncode == -signal.SIGKILL
    missing = litefs_run(environment, "--", "/nonexistent/server")
    assert missing.returncode == 127
    assert "'/nonexistent/server' cannot be started" in missing.stderr


@pytest.mark.slow
def test_disabled_migrates_first(environment: dict[str, str]) -> None:
    code = "import django; django.setup()\nfrom django.contrib.auth.models import Group; print(Group.objects.count())"
    result = litefs_run(environment, "--migrate", "--", *python(code))
    assert result.returncode == 0, result.stderr
    assert "Applying auth.0001_initial... OK" in result.stdout
    assert result.stdout.endswith("\n0\n")


@pytest.mark.slow
def test_disabled_failing_migration(environment: dict[str, str], tmp_path: Path) -> None:
    database = {"NAME": str(tmp_path / "db.sqlite3"), "OPTIONS": {"no_such_option": 1}}
    environment["LITEFS_TEST_SETTINGS"] = json.dumps({"DATABASE": database})
    result = litefs_run(environment, "--migrate", "--", *python("print('application')"))
    assert result.returncode == 1
    assert "The migrations failed." in result.stderr
    assert "application" not in result.stdout


def test_disabled_commands_for_the_primary_are_refused(environment: dict[str, str]) -> None:
    result = litefs_run(environment, "--on-primary", "sleep 1", "--", "true")
    assert result.returncode == 1
    assert "--on-primary needs LiteFS" in result.stderr


def test_a_command_is_needed(environment: dict[str, str]) -> None:
    result = litefs_run(environment, "--migrate")
    assert result.returncode == 2
    assert "The command to run is missing" in result.stderr


def test_options_of_the_command(environment: dict[str, str]) -> None:
    result = litefs_run(environment, "server", "--bind", ":8000")
    assert result.returncode == 2
    assert "-- CMD ..." in result.stderr
    assert 'unrecognized arguments: --bind :8000. Put "--" before the command' in result.stderr
    assert '"--" before' not in litefs_run(environment, "--bind", "--", "server").stderr


def test_a_command_of_the_virtual_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "server").touch()
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    with pytest.raises(CommandError, match=f"Command not found on PATH: 'server'. Use '{tmp_path / 'server'}'"):
        call_command("litefs_run", "server")
    with pytest.raises(CommandError, match=r"Command not found on PATH: 'other'\. Install it"):
        call_command("litefs_run", "other")


def test_other_systems(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(CommandError, match="Linux only"):
        call_command("litefs_run", "server")


def test_settings_are_checked() -> None:
    """The error lists all problems, and no directory is created."""
    with pytest.raises(CommandError, match="Command not found: '/nonexistent/server'"):
        call_command("litefs_run", "/nonexistent/server")
    assert not Path("/nonexistent").exists()


@pytest.mark.slow
def test_no_node_with_a_public_url(environment: dict[str, str], tmp_path: Path) -> None:
    """If the checks passed, the missing program would end the start before any connection."""
    nodes = {name: {"ADDRESS": f"127.0.0.{name}", "URL": f"http://203.0.113.{name}:8000"} for name in "123"}
    paths = {key: str(tmp_path / key) for key in ("MOUNT_PATH", "DATA_PATH", "RUN_PATH", "BINARY")}
    environment["LITEFS_TEST_LITEFS"] = json.dumps({"NODE": "1", "NODES": nodes, "SECRET": "x" * 32, **paths})
    environment["LITEFS_TEST_SETTINGS"] = "{}"
    result = litefs_run(environment, "--", "true")
    assert result.returncode == 1
    assert '(litefs_django.E033) LITEFS["NODES"]["2"]["URL"]: 203.0.113.2 ' in result.stderr
