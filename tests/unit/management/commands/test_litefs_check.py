"""litefs_check without a running LiteFS. tests/cluster/test_check_command.py has real nodes."""

import json
import re
import sys
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.test import override_settings
from pytest_django import Settings

from litefs_django.diagnosis import checkup
from tests.support.machine import free_ports
from tests.unit.configuring import OURS, Configure

ELECTED = "1 node, this one is 'a'; the primary is elected by the nodes"


def run(*arguments: str) -> tuple[int, str]:
    """Return the exit code and the output."""
    stdout = StringIO()
    try:
        call_command("litefs_check", *arguments, stdout=stdout)
    except SystemExit as end:
        return int(str(end.code)), stdout.getvalue()
    return 0, stdout.getvalue()


def test_litefs_is_not_in_use(configure: Configure, settings: Settings) -> None:
    configure({"ENABLED": False, "MOUNT_PATH": 5}, default=OURS)
    settings.BASE_DIR = "/srv/mysite"
    code, printed = run()
    assert code == 0
    assert printed == (
        'warning  settings     LiteFS is disabled, because LITEFS["ENABLED"] is False. '
        "The databases are only on this machine (default: /srv/mysite/db.sqlite3).\n"
        "                      Fix: On a server, ENABLED must be True, also for commands in a shell. "
        'If it is "not DEBUG", set DEBUG = False.\n'
        "\n0 errors, 1 warning.\n"
    )


@pytest.fixture
def one_node(configure: Configure, tmp_path: Path, litefs_binary: Path) -> dict[str, Any]:
    litefs = {
        "NODE": "a",
        "NODES": {"a": {"ADDRESS": "127.0.0.1", "RELAY_PORT": free_ports(1)[0]}},
        "BINARY": str(litefs_binary),
        **{key: str(tmp_path / key) for key in ("MOUNT_PATH", "DATA_PATH", "RUN_PATH")},
    }
    configure(litefs, default=OURS)
    return litefs


def findings() -> list[dict[str, str]]:
    _, printed = run("--format", "json")
    found: list[dict[str, str]] = json.loads(printed)["findings"]
    return found


def test_one_node_that_has_never_run(one_node: dict[str, Any]) -> None:
    found = findings()
    # This machine may lack FUSE.
    levels = {finding["subject"]: finding["level"] for finding in found if finding["subject"] != "machine"}
    assert levels == {
        "settings": "ok",
        "binary": "ok",
        "directories": "ok",
        "port": "ok",
        "supervisor": "warning",
        "disk": "ok",
    }
    assert found[0]["message"] == ELECTED


def test_a_fixed_primary_is_named(one_node: dict[str, Any], configure: Configure) -> None:
    configure(one_node | {"PRIMARY": "a"}, default=OURS)
    assert findings()[0]["message"] == "1 node, this one is 'a'; the primary is 'a'"


def test_the_hint_for_debug(one_node: dict[str, Any], configure: Configure) -> None:
    site: dict[str, Any] = {"DEBUG": True}
    configure(one_node | {"ENABLED": not site["DEBUG"]})
    (disabled,) = findings()
    exec(re.findall(r"set (\w+ = \w+)", disabled["hint"])[0], {}, site)
    configure(one_node | {"ENABLED": not site["DEBUG"]})
    assert findings()[0]["message"] == ELECTED


def test_on_another_system(one_node: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """The checks of the running node need Linux."""
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(checkup, "check_up", None)
    code, printed = run()
    assert code == 1
    assert "(litefs_django.E016) LiteFS runs only on Linux" in printed


def test_silenced_checks(one_node: dict[str, Any], configure: Configure) -> None:
    nodes = {**one_node["NODES"], "b": {"ADDRESS": "127.0.0.1", "RELAY_PORT": free_ports(1)[0]}}
    configure({**one_node, "NODES": nodes, "PRIMARY": "a", "SECRET": "x" * 32}, default=OURS)
    assert "litefs_django.W031" in [finding["id"] for finding in findings()]
    with override_settings(SILENCED_SYSTEM_CHECKS=["litefs_django.W031"]):
        assert "litefs_django.W031" not in [finding["id"] for finding in findings()]


def test_what_litefs_run_refuses_is_an_error(one_node: dict[str, Any], settings: Settings, tmp_path: Path) -> None:
    settings.BASE_DIR = tmp_path
    (tmp_path / "db.sqlite3").write_bytes(bytes(8192))
    code, printed = run()
    assert code == 1
    assert re.search(r"^error +project +\(litefs_django.E070\)", printed, re.MULTILINE)
