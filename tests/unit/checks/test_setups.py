"""The hints of the system checks and of `litefs_check --site` work in the set-up for which they are printed."""

import os
import re
from io import StringIO
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.conf import settings as site_settings
from django.core.management import call_command
from pytest_django import Settings

from litefs_django.checks.caches_sessions_uploads import upload_warnings
from litefs_django.checks.configuration import check_settings, check_voters, engine_warnings
from litefs_django.checks.setups import Setup, current_setup, is_shared
from litefs_django.conf import site_conf
from tests.unit.configuring import OURS, TWO_NODES, Configure

STOCK = "django.db.backends.sqlite3"
OWN = {"PRIMARY_URL": "http://{name}:8000", "SECRET": "s" * 50}
DISABLED = {"ENABLED": False}
DEPLOY = {"MACHINES": {"a": "root@127.0.0.1"}}


@pytest.mark.parametrize(
    ("litefs", "engine", "deploy", "setup"),
    [
        (DISABLED, STOCK, {}, Setup.BEFORE_DEPLOY),
        (DISABLED, STOCK, {"WORKERS": []}, Setup.BEFORE_DEPLOY),
        (TWO_NODES, site_conf.ENGINE, DEPLOY, Setup.DEPLOYED),
        ({}, site_conf.ENGINE, {}, Setup.BY_HAND),
        (TWO_NODES | DISABLED, STOCK, {}, Setup.BY_HAND),
        (TWO_NODES | DISABLED, site_conf.ENGINE, {"WORKERS": []}, Setup.BY_HAND),  # with options for litefs_local
        (OWN, site_conf.ENGINE, {}, Setup.OWN_LITEFS),
        (OWN | DISABLED, site_conf.ENGINE, {}, Setup.OWN_LITEFS),
        ({"FORWARDING": "replay"} | DISABLED, site_conf.ENGINE, {}, Setup.OWN_LITEFS),
    ],
)
def test_the_setup(
    settings: Settings, configure: Configure, litefs: dict[str, Any], engine: str, deploy: object, setup: Setup
) -> None:
    settings.LITEFS_DEPLOY = deploy
    configure(litefs, default=OURS | {"ENGINE": engine})
    assert current_setup() is setup


@pytest.mark.parametrize(("litefs", "deploy"), [(TWO_NODES, {}), (TWO_NODES, DEPLOY), (OWN, {})])
def test_the_hint_for_another_engine(
    settings: Settings, configure: Configure, litefs: dict[str, Any], deploy: object
) -> None:
    settings.LITEFS_DEPLOY = deploy
    databases = {"default": OURS, "log": {"ENGINE": STOCK, "NAME": Path("/srv/shop/log.sqlite3")}}
    configure(litefs, **databases)
    (warning,) = engine_warnings()
    assert ("litefs_settings.py" in str(warning.hint)) == bool(deploy)
    exec(re.findall(r"DATABASES.*\}", str(warning.hint))[0], {"DATABASES": databases})
    configure(litefs, **databases)
    assert [*engine_warnings(), *check_settings(None)] == []


@pytest.fixture
def site(tmp_path: Path, settings: Settings) -> Path:
    """A project with each kind of data whose fix depends on the set-up."""
    for name in ("exports", "media"):
        (tmp_path / name).mkdir()
    settings.BASE_DIR = tmp_path
    settings.EXPORTS = tmp_path / "exports"
    settings.MEDIA_ROOT = tmp_path / "media"
    (tmp_path / "key").write_text(site_settings.SECRET_KEY)
    return tmp_path


@pytest.mark.parametrize(
    ("litefs", "engine", "right", "wrong"),
    [
        (TWO_NODES, site_conf.ENGINE, ['LITEFS["SHARED'], ["DEPLOY", "litefs_deploy"]),
        (OWN, site_conf.ENGINE, ["DatabaseStorage"], ["SHARED_DIRECTORIES", "BACKUP", "litefs_deploy"]),
    ],
    ids=["by hand", "own LiteFS"],
)
def test_the_fixes_on_a_developers_computer(
    site: Path, configure: Configure, litefs: dict[str, Any], engine: str, right: list[str], wrong: list[str]
) -> None:
    configure(litefs | DISABLED, default={"ENGINE": engine, "NAME": site / "db.sqlite3"})
    call_command("litefs_check", "--site", stdout=(stdout := StringIO()))
    assert [text for text in (*right, *wrong) if text in stdout.getvalue()] == right


def test_no_hint_shares_the_project(settings: Settings, configure: Configure) -> None:
    backend = "django.core.files.storage.FileSystemStorage"
    settings.STORAGES = {"scans": {"BACKEND": backend, "OPTIONS": {"location": ""}}}
    configure(TWO_NODES)
    (warning,) = upload_warnings()
    assert "a directory of their own" in str(warning.hint)


def test_a_deployed_site_adds_a_machine_and_no_node(settings: Settings, configure: Configure) -> None:
    settings.LITEFS_DEPLOY = DEPLOY
    configure({"NODE": "a", "NODES": TWO_NODES["NODES"], "LEADER_ELECTION": "raft", "SECRET": "s" * 50})
    (warning,) = check_voters(None)
    assert 'LITEFS_DEPLOY["MACHINES"]' in str(warning.hint)


def test_is_shared_sends_no_request_to_a_mount(
    settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """litefs_check must also end while a mount hangs. Linux itself answers readlink() for the mount point."""
    media = tmp_path / "media"
    (tmp_path / "link").symlink_to(media)
    settings.LITEFS = {"SHARED_DIRECTORIES": {"exports": tmp_path / "exports", "media": media}}
    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", lstat := Mock(wraps=os.lstat))
        patch.setattr(os, "readlink", readlink := Mock(wraps=os.readlink))
        found = [is_shared(tmp_path / name) for name in ("media", "media/a", "link/a", "media/../a", "media2", "")]
    assert found == [True, True, True, False, False, False]
    assert not any(Path(call.args[0]).is_relative_to(media) for call in lstat.call_args_list)
    assert not any(media in Path(call.args[0]).parents for call in readlink.call_args_list)
