"""A node's settings on a developer's computer."""

import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from litefs_django.checks.configuration import check_disabled_node, check_unknown_keys, refuse_disabled_node
from litefs_django.conf import site_conf
from litefs_django.system.errors import DEVELOPMENT_HINT, LiteFSError
from tests.support.machine import ROOT, free_ports
from tests.unit.configuring import ONE_NODE, TWO_NODES, Configure, ids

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
            if command == "runserver" and DEVELOPMENT_HINT in line:
                process.kill()  # it waits for a change of the code
                break
    assert DEVELOPMENT_HINT in lines[-1]


def test_our_commands_print_no_traceback(configure: Callable[..., None]) -> None:
    configure({"NODE": None})
    with pytest.raises(CommandError, match=r'LITEFS\["ENABLED"\] must be False'):
        call_command("litefs_on_primary", "check")


@pytest.mark.parametrize(
    ("litefs", "is_node"),
    [
        (TWO_NODES, True),
        ({"NODES": {socket.gethostname(): {}, "b": {}}}, True),
        (TWO_NODES | {"NODE": None}, False),
        (TWO_NODES | {"NODE": "laptop"}, False),
        (ONE_NODE, False),
        ({"NODE": [], "NODES": 3}, False),
        ({}, False),  # the offline settings
    ],
)
def test_which_machine_is_a_node(
    configure: Configure, monkeypatch: pytest.MonkeyPatch, litefs: dict[str, Any], is_node: bool
) -> None:
    configure(litefs | {"ENABLED": False})
    assert ids(check_disabled_node(None)) == (["W130"] if is_node else [])
    monkeypatch.setattr(site_conf, "is_test_run", lambda: True)
    assert check_disabled_node(None) == []


def test_our_commands_refuse_a_disabled_node(
    settings: Any, configure: Configure, capsys: pytest.CaptureFixture[str]
) -> None:
    settings.SILENCED_SYSTEM_CHECKS = []
    configure(TWO_NODES | {"ENABLED": False})
    with pytest.raises(SystemExit):
        call_command("litefs_check")
    assert "1 error, 0 warnings" in capsys.readouterr().out
    with pytest.raises(CommandError, match="W130"):
        call_command("litefs_run", "--", "/nonexistent/server")
    with pytest.raises(LiteFSError):
        refuse_disabled_node()
    settings.SILENCED_SYSTEM_CHECKS.append("litefs_django.W130")
    refuse_disabled_node()


@pytest.mark.parametrize("kind", ["wsgi", pytest.param("asgi", marks=pytest.mark.slow)])
def test_a_node_with_debug_starts_no_server(tmp_path: Path, kind: str) -> None:
    def python(code: str) -> str:
        variables = {"DJANGO_SETTINGS_MODULE": "site_settings", "PYTHONPATH": f"{tmp_path}:{ROOT}", "NODE": "a"}
        command = [sys.executable, "-B", "-c", code]
        return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True).stderr

    text = f'DEBUG = True\n{SETTINGS}\nLITEFS |= {TWO_NODES} | {{"ENABLED": not DEBUG}}'
    (tmp_path / "site_settings.py").write_text(text)
    server = f"from django.core.{kind} import get_{kind}_application as get; get()"
    refusal = python(server).splitlines()[-1]
    assert "W130" in refusal
    # As runserver and all other commands do.
    assert python(f"import django; django.setup(); {server}") == ""
    (tmp_path / "site_settings.py").write_text(text.replace("DEBUG = True", re.findall(r"DEBUG = \w+", refusal)[0]))
    assert python(server) == ""
