"""The commands on an imitation of Windows: a Python with its sys.platform, and without the modules of Unix."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.machine import ROOT

# Modules that would load parts of the real Windows are imported first.
START = """
import asyncio, ctypes.util, json, os, signal, socket, ssl, sys, time, urllib.request, uuid, zoneinfo
import django.db.backends.sqlite3.base, django.db.models, django.test
from django.conf import settings
from django.core.management import CommandError, call_command, execute_from_command_line, get_commands

sys.platform = "win32"
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "pwd", "grp"]))
del os.register_at_fork, os.geteuid, signal.SIGHUP, signal.SIGKILL, socket.AF_UNIX, time.CLOCK_BOOTTIME
settings.configure(
    INSTALLED_APPS=["litefs_django", "django.contrib.contenttypes"],
    DATABASES={"default": {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3"}},
    LITEFS={"ENABLED": sys.argv[1] == "True"},
    SECRET_KEY="only for tests",
    BASE_DIR=os.getcwd(),
)
"""
RUN_ALL = """
django.setup()
call_command("litefs_check", "--site")
arguments = {"move": ["old"], "on_primary": ["check"], "run": ["./missing"], "files": ["export", "a", "--from=b"]}
errors = {}
for name in [name.removeprefix("litefs_") for name in get_commands() if name.startswith("litefs_")]:
    try:
        call_command(f"litefs_{name}", *arguments.get(name, []))
        errors[name] = ""
    except CommandError as error:
        errors[name] = str(error)
print(json.dumps(errors))
"""


def run(directory: Path, code: str, *, is_enabled: bool) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", START + code, str(is_enabled)]
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("is_enabled", [False, True])
def test_each_command_runs_or_names_wsl(tmp_path: Path, is_enabled: bool) -> None:
    result = run(tmp_path, RUN_ALL, is_enabled=is_enabled)
    assert result.returncode == 0, result.stderr
    errors = json.loads(result.stdout.splitlines()[-1])
    without_litefs = () if is_enabled else ("check", "migrate", "on_primary", "run", "worker")
    assert {name for name, error in errors.items() if "Use WSL" not in error} == {"move", *without_litefs}
    assert ("Applying contenttypes" in result.stdout) is not is_enabled


@pytest.mark.slow
def test_the_refusal_has_no_traceback(tmp_path: Path) -> None:
    result = run(tmp_path, 'execute_from_command_line(["manage.py", "litefs_deploy"])', is_enabled=False)
    (line,) = result.stderr.splitlines()
    assert "Use WSL" in line
    assert result.returncode == 1
