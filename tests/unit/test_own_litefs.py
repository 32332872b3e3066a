"""Mistakes on a site's own LiteFS. tests/cluster/test_own_litefs.py has those that need a real one."""

import sqlite3
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connections

from litefs_django import NodeStatus
from litefs_django.conf import own_litefs, site_conf
from litefs_django.conf.parse import parse_settings
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.db.backends.sqlite3.database_file import locate_database
from litefs_django.db.backends.sqlite3.opening import opening_parameters
from litefs_django.ipc.node_file import NodeFile
from litefs_django.litefs.mount import UNNAMED
from litefs_django.monitoring import signal_sender
from tests.support.machine import free_ports


@pytest.fixture
def own(tmp_path: Path) -> LiteFSSettings:
    keys = {"NODE": "this", "FORWARDING": "replay", "RUN_PATH": tmp_path, "HTTP_PORT": free_ports(1)[0]}
    return parse_settings(keys, {})


@pytest.fixture
def mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path.resolve() / "litefs"
    path.mkdir()
    monkeypatch.setattr(site_conf, "is_mounted", path.__eq__)
    return path


def test_a_replica_without_a_route_is_not_healthy(own: LiteFSSettings) -> None:
    status = NodeStatus(name="this", role="replica", primary=UNNAMED, lag=0.1)
    assert [each.id for each in signal_sender.node_problems(own, status)] == ["server-unreachable"]


def test_an_earlier_start_suppresses_no_signal(own: LiteFSSettings, tmp_path: Path) -> None:
    signal_sender.LastSignals(primary="this", start="earlier").write(tmp_path / "signals")
    assert signal_sender.sent_since_start(own, tmp_path / "signals").primary is None


@pytest.mark.parametrize("command", ["litefs_alerts --test", "litefs_members", "litefs_config"])
def test_commands_for_litefs_run(own: LiteFSSettings, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(site_conf, "is_enabled", lambda: True)
    monkeypatch.setattr(site_conf, "read", Mock(return_value=own))
    with pytest.raises(CommandError, match="that you start yourself"):
        call_command(*command.split())


def test_another_users_litefs_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    single = parse_settings({"NODE": "this", "RUN_PATH": tmp_path}, {})
    monkeypatch.setattr(own_litefs, "is_mounted", lambda path: True)
    assert own_litefs.is_own_litefs(single)
    monkeypatch.setattr("os.access", lambda path, mode: False)  # no mode would stop root
    assert not own_litefs.is_own_litefs(single)


def test_a_run_path_of_another_user(own: LiteFSSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    """LiteFS has run litefs_migrate as root, and the server has another user."""
    monkeypatch.setattr(NodeFile, "is_forbidden", True)  # no mode would stop root
    with pytest.raises(sqlite3.OperationalError, match="RUN_PATH") as caught:
        opening_parameters(locate_database("default", "db.sqlite3", own))
    assert "litefs_run" not in str(caught.value)


def test_a_link_to_the_mount(mount: Path, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    link = tmp_path / "db.sqlite3"
    link.symlink_to(mount / "db")
    with monkeypatch.context() as patch:
        patch.setitem(settings.DATABASES, "default", {"ENGINE": "django.db.backends.sqlite3", "NAME": link})
        assert site_conf.unguarded_files() == {"default": mount / "db"}


def test_disabled_on_a_node(mount: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.LITEFS = {"ENABLED": False, "MOUNT_PATH": mount}
    monkeypatch.setattr(site_conf, "is_test_run", lambda: False)
    monkeypatch.setattr(site_conf, "databases", lambda: {"default": {"ENGINE": site_conf.ENGINE, "NAME": mount / "db"}})
    assert "litefs_django.W025" in [each.id for each in run_checks(tags=["litefs_settings"])]
    with pytest.raises(SystemExit):
        call_command("litefs_check")


@pytest.mark.parametrize(
    ("name", "is_refused"),
    [("db", True), ("{mount}/db", True), ("{project}/link", True), ("{project}/db", False), (":memory:", False)],
)
def test_a_disabled_process_opens_no_file_in_place_of_the_mounts(
    mount: Path, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch, name: str, is_refused: bool
) -> None:
    """A command in a shell can lack each variable of the service, also NODE."""
    settings.LITEFS = {"ENABLED": False, "NODE": None, "MOUNT_PATH": mount}
    settings.BASE_DIR = tmp_path
    settings.SILENCED_SYSTEM_CHECKS = []
    monkeypatch.setattr(site_conf, "is_test_run", lambda: False)
    (tmp_path / "link").symlink_to(mount / "db")
    database = connections["default"].copy()
    database.settings_dict["NAME"] = name.format(mount=mount, project=tmp_path)
    if is_refused:
        for use in (database.get_connection_params, partial(database.client.runshell, [])):
            with pytest.raises(ImproperlyConfigured, match=r'LITEFS\["ENABLED"\] must be True'):
                use()
        settings.SILENCED_SYSTEM_CHECKS = ["litefs_django.W025"]
    assert database.get_connection_params()["database"]
