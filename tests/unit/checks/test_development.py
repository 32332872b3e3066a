"""A node's settings on a developer's computer."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from litefs_django.checks.configuration import check_unknown_keys
from tests.support.machine import ROOT, free_ports

SETTINGS = """
import os
SECRET_KEY, ALLOWED_HOSTS, INSTALLED_APPS = "key", ["*"], ["litefs_django"]
DATABASES = {"default": {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
LITEFS = {"NODE": os.environ.get("NODE"), "MOUNT_PATH": "/nonexistent/mount", "RUN_PATH": "/nonexistent/run"}
"""


def test_only_unknown_keys_are_reported(settings: Any) -> None:
    nodes = {"web1": {"ADDRESS": None, "ULR": "http://10.0.0.1"}}
    settings.LITEFS = {"ENABLED": False, "NODE": None, "SECRET": "", "LEADER_ELECTON": "raft", "NODES": nodes}
    assert [(each.id, each.hint) for each in check_unknown_keys(None)] == [
        ("litefs_django.W022", "Did you mean 'URL'?"),
        ("litefs_django.W022", "Did you mean 'LEADER_ELECTION'?"),
    ]


@pytest.mark.parametrize(
    ("command", "node"), [("showmigrations", {}), ("migrate", {"NODE": "a"}), ("runserver", {"NODE": "a"})]
)
def test_the_error_names_enabled(tmp_path: Path, command: str, node: dict[str, str]) -> None:
    (tmp_path / "site_settings.py").write_text(SETTINGS)
    environment = {name: value for name, value in os.environ.items() if name != "NODE"} | node
    # With RUN_MAIN, runserver starts no second process.
    environment |= {"DJANGO_SETTINGS_MODULE": "site_settings", "PYTHONPATH": f"{tmp_path}:{ROOT}", "RUN_MAIN": "true"}
    address = [f"127.0.0.1:{free_ports(1)[0]}"] if command == "runserver" else []
    lines = []
    arguments = [sys.executable, "-m", "django", command, *address]
    with subprocess.Popen(
        arguments, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as process:
        for line in process.stderr or ():
            lines.append(line)
            if command == "runserver" and 'LITEFS["ENABLED"] must be False' in line:
                process.kill()  # it waits for a change of the code
                break
    assert 'LITEFS["ENABLED"] must be False' in lines[-1]


def test_our_commands_print_no_traceback(configure: Callable[..., None]) -> None:
    configure({"NODE": None})
    with pytest.raises(CommandError, match=r'LITEFS\["ENABLED"\] must be False'):
        call_command("litefs_on_primary", "check")
