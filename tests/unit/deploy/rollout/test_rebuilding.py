"""The checks of restored data, on plain files. tests/system/deploy/test_small_site.py adds machines."""

import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.management.base import OutputWrapper
from django.test import override_settings

from litefs_django.backup.records import BackupManifest, write_manifest
from litefs_django.backup.store import BackupStore
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.on_machine import restored_data
from litefs_django.deploy.rollout import deploying, steps
from tests.support.migrating_site import ITEM, MigratingSite

FITTING = {"later": [], "other_apps": [], "pending": [], "endangered_columns": [], "has_same_key": True}
INSPECT = """
    from django.test import override_settings
    from litefs_django.deploy.on_machine import restored_data
    restored_data.is_recorded_key = lambda: None
"""


@pytest.mark.slow
def test_migrations_that_the_checkout_lacks(tmp_path: Path) -> None:
    site = MigratingSite(tmp_path)
    site.write("shop.0001", ITEM)
    deleted = [
        site.write("shop.0002", "", "shop.0001"),
        site.write("shop.0004", 'm.AddField("Item", "stars", models.IntegerField(default=0))', "shop.0003"),
        site.write("blog.0001", 'm.CreateModel("Post", [("id", models.AutoField(primary_key=True))])'),
    ]
    site.write("shop.0003", "", "shop.0002")
    site.migrate()
    for file in deleted:
        file.unlink()
    site.write("shop.0003", "", "shop.0001")
    site.write("shop.0004_other", "", "shop.0003")
    ended = site.run(f"{INSPECT}    print(*tasks.inspect_restored('').values())")
    assert ended.stdout == "['blog.0001', 'shop.0004'] ['blog'] ['shop.0004_other'] ['shop_item.stars'] None\n"


@pytest.mark.slow
def test_a_squashed_migration_hides_no_later_one(tmp_path: Path) -> None:
    site = MigratingSite(tmp_path)
    site.write("shop.0001", ITEM)
    site.migrate()
    site.write("shop.0001_squashed", ITEM, replaces=[("shop", "0001")])
    later = site.write("shop.0002", "", "shop.0001_squashed")
    site.migrate()
    later.unlink()
    assert site.run(f"{INSPECT}    print(tasks.inspect_restored('')['later'])").stdout == "['shop.0002']\n"


def test_without_a_hash_the_newest_session_shows_the_key(tmp_path: Path) -> None:
    site = MigratingSite(tmp_path)
    with (tmp_path / "site_settings.py").open("a") as file:
        file.write('INSTALLED_APPS += ["django.contrib.sessions"]')
    code = """
    from django.contrib.sessions.backends.db import SessionStore
    call_command("migrate", verbosity=0)
    def show(*keys):
        for key in keys:
            with override_settings(SECRET_KEY=key):
                print(tasks.inspect_restored("generated")["has_same_key"])
    show("generated", "last")
    for key in ("leaked", "last"):
        with override_settings(SECRET_KEY=key):
            SessionStore().create()
    show("leaked", "last")
    """
    ended = site.run(INSPECT + code)
    assert ended.stdout.split() == ["False", "None", "False", "True"], ended.stderr


def test_hash_of_the_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = BackupStore(f"file://{tmp_path}")
    monkeypatch.setattr(restored_data, "_open_store", lambda: store)
    monkeypatch.setattr(restored_data, "_BEGIN_TIMEOUT", 0)
    settings = Mock(backup=None)
    monkeypatch.setattr(restored_data, "site_conf", Mock(read=lambda: settings))
    restored_data.record_key()
    settings.backup = f"file://{tmp_path}"
    with pytest.raises(DeployError, match="has not begun"):
        restored_data.record_key()
    write_manifest(store, BackupManifest(node="web1", cluster=None, token="a"))
    assert restored_data.is_recorded_key() is None
    with override_settings(SECRET_KEY="hunter2"):
        restored_data.record_key()
        assert restored_data.is_recorded_key() is True
    assert restored_data.is_recorded_key() is False
    file = tmp_path / "litefs_django.key.json"
    assert "hunter2" not in file.read_text()
    file.write_text("{")
    assert restored_data.is_recorded_key() is None


def rollout_for(found: dict[str, Any], *, is_interactive: bool) -> Any:
    """Return the second attempt of a rebuild whose owner has named the domain and the machines."""
    cluster = Mock(newest=None, machines=[], data_nodes=[Mock(facts=Facts())])
    cluster.each.return_value = {"web1": "", "web2": '{"db": 1800000000}'}
    cluster.wait_for_primary().task.return_value = FITTING | found
    output = OutputWrapper(sys.stdout)
    rollout = object.__new__(steps.Rollout)
    vars(rollout).update(cluster=cluster, console=Console(output, output, is_interactive=is_interactive, verbosity=0))
    vars(rollout).update(backup="file:///backup", data=None, release=Mock(shares_uploads=False), _had_data=True)
    vars(rollout).update(site=Mock(has_database_cache=False), rehearse_first=Mock(), switch_first=Mock())
    return rollout


@pytest.mark.parametrize(
    ("found", "answer", "has_option", "error"),
    [
        ({}, "n", False, ""),
        ({"later": ["shop.0002"]}, "", True, "lacks: shop.0002"),
        ({"later": ["shop.0002"]}, "y", False, ""),
        ({"has_same_key": False}, "", False, "add --replace-secrets"),
        ({"has_same_key": False}, "n", False, "add --replace-secrets"),
        ({"has_same_key": False}, "y", False, ""),
        ({"has_same_key": False}, "", True, ""),
        ({"has_same_key": None}, "n", False, "Canceled"),
        ({"has_same_key": None}, "", False, ""),
    ],
)
def test_questions(
    found: dict[str, Any],
    answer: str,
    has_option: bool,
    error: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr("builtins.input", lambda: answer)
    rollout = rollout_for(found, is_interactive=bool(answer))
    rollout.choices = steps.Choices(replace_secrets=has_option)
    assert rollout.is_from_backup()
    with pytest.raises(DeployError, match=error) if error else nullcontext():
        deploying._rebuild(rollout)
    assert rollout.switch_first.called == (not error)
    output = capsys.readouterr().out
    assert "Restored db as it was after its last transaction at 2027-01-15 " in output
    assert "may get the ids and names of lost ones" in output


def test_only_a_witness_has_survived() -> None:
    rollout = rollout_for({"later": ["shop.0002"]}, is_interactive=False)
    rollout.start_nodes = Mock()
    with pytest.raises(DeployError, match=r"lacks: shop\.0002"):
        rollout.restart_site(is_upgrade=False)
