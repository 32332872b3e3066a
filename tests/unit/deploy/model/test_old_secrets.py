"""No way back revives a replaced secret silently, and a lost environment file can be written again."""

from pathlib import Path
from unittest.mock import Mock, create_autospec

import pytest

from litefs_django.deploy.commands import getting_secrets
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.errors import Unreachable
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.environment_file import as_shell, dns_options, readable_variables
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.rollout.old_secrets import OldSecrets
from tests.support.messages import MIGRATES_AGAIN
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import prepare
from tests.unit.deploy.model.world import Vanished, World

RESTORE = "restore 2020-12-24T17:59"
WARNING = "release A123 brings back the earlier value of TOKEN."


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    monkeypatch.setattr(DeploySettings, "environment_path", lambda *_: tmp_path / "env")
    monkeypatch.setattr(Deployment, "project", tmp_path)
    return Owner(monkeypatch, tmp_path)


@pytest.fixture
def world(owner: Owner) -> World:
    world = prepare(owner, 3)
    world.environments = {code: as_shell({"TOKEN": "hunter1" if code == "A" else "hunter2"}) for code in "ABFN"}
    return world


@pytest.mark.parametrize("command", ["rollback", RESTORE])
def test_an_earlier_value_needs_approval(owner: Owner, world: World, command: str) -> None:
    owner.run(world, "B")
    for option, expected, release in (("--dry-run", 0, "B123"), ("", 1, "B123"), ("--replace-secrets", 0, "A123")):
        assert world.applied == ["credit"]
        code, output = owner.run(world, f"{command} {option}")
        assert (code, world.disks["web1"].current) == (expected, release)
        assert WARNING in output
        assert "hunter" not in output
        assert ("Passwords, sessions, tokens" in output) == (command == RESTORE)


@pytest.mark.parametrize("command", ["rollback", RESTORE])
def test_the_command_that_the_status_names_finishes_it(owner: Owner, world: World, command: str) -> None:
    owner.run(world, "B")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("litefs_django.deploy.rollout.data_change.holding", vanish)
        assert owner.run(world, f"{command} --replace-secrets")[0] == 130
    assert owner.run(world, command)[0] == 0
    assert world.disks["web1"].current == "A123"


def vanish(*arguments: object, **options: object) -> None:
    raise Vanished


def test_an_added_variable_is_only_named(owner: Owner, world: World) -> None:
    del world.environments["A"]
    owner.run(world, "N")
    code, output = owner.run(world, "rollback")
    assert code == 0
    assert "runs without these variables: TOKEN." in output


def test_a_failed_deploy_ends_with_the_warning(owner: Owner, world: World) -> None:
    assert WARNING in owner.run(world, "F")[1].splitlines()[-1]
    assert world.disks["web1"].current == "A123"


def test_a_failed_comparison_stops_no_automatic_rollback(
    owner: Owner, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OldSecrets, "find", Mock(side_effect=Unreachable("web1 is unreachable")))
    assert "have their earlier values again" in owner.run(world, "F")[1]
    assert world.disks["web1"].current == "A123"


@pytest.mark.parametrize("command", ["rollback", RESTORE])
def test_the_backup_gets_the_key_that_has_returned(
    owner: Owner, world: World, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    owner.run(world, "B")
    task = create_autospec(Machine.task, side_effect=Machine.task)
    monkeypatch.setattr(Machine, "task", task)
    assert owner.run(world, f"{command} --replace-secrets")[0] == 0
    assert [call.args[1] for call in task.call_args_list if "record_key" in call.args] == ["A123"]


def test_the_survivor_has_missed_a_new_secret(owner: Owner, world: World, tmp_path: Path) -> None:
    (tmp_path / "env").write_text("TOKEN=hunter2")
    world.cut_power("web3")
    owner.run(world, "N")
    world.cut_power("web1")
    world.cut_power("web2")
    world.power_on("web3")
    assert "other values than env for TOKEN." in owner.run(world, "abandon-lost")[1]


def test_data_from_between_two_migrations_keeps_the_newer_code(owner: Owner, world: World) -> None:
    owner.run(world, "B")
    world.is_backup_half_migrated = True
    assert f"release B123 {MIGRATES_AGAIN}" in owner.run(world, RESTORE)[1]
    assert world.disks["web1"].current == "B123"


def test_get_secrets(owner: Owner, world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = Config(provider="ddns", options={"auth_token": "hunter3"}, ttl=1, zones={}, machines={})
    monkeypatch.setattr(getting_secrets, "read_configs", lambda _: [config])
    world.cut_power("web1")
    owner.run(world, "N")
    world.power_on("web1")
    file = tmp_path / "env"
    assert "hunter" not in owner.run(world, "get-secrets")[1]
    assert readable_variables(file) == {"TOKEN": "hunter2"}
    assert dns_options(file) == config.options
    assert file.stat().st_mode & 0o777 == 0o600
    file.write_text("mine")
    assert owner.run(world, "get-secrets")[0] == 1
    assert file.read_text() == "mine"


def test_get_secrets_after_a_rollback(owner: Owner, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(getting_secrets, "read_configs", lambda _: [])
    owner.run(world, "N")
    owner.run(world, "rollback --replace-secrets")
    assert "only a newer release had are missing" in owner.run(world, "get-secrets")[1]
