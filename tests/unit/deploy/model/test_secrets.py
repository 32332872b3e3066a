"""The secrets belong to the site: no way back revives one, and a lost environment file can be written again."""

from pathlib import Path
from unittest.mock import Mock, create_autospec

import pytest

from litefs_django.deploy.commands import getting_secrets
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.errors import Unreachable
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.environment_file import dns_options, readable_variables
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.rollout.old_secrets import OldSecrets
from tests.support.messages import MIGRATES_AGAIN
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import prepare
from tests.unit.deploy.model.world import Vanished, World, code_of

RESTORE = "restore 2020-12-24T17:59"
WARNING = "the settings of release A123 have another SECRET_KEY"
NEW = {"TOKEN": "hunter2"}


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    monkeypatch.setattr(DeploySettings, "environment_path", lambda *_: tmp_path / "env")
    monkeypatch.setattr(Deployment, "project", tmp_path)
    return Owner(monkeypatch, tmp_path)


@pytest.fixture
def world(owner: Owner) -> World:
    """The owner's file has a new value."""
    world = prepare(owner, 3)
    world.variables = NEW
    return world


def in_use(world: World) -> set[str]:
    """Return the values of all nodes and servers that run, and of their next starts."""
    disks = [disk for name, disk in world.disks.items() if world.server(name) == "serving"]
    found = (each for disk in disks for each in (disk.environment, disk.started_with, disk.served_with))
    return {environment.variables.get("TOKEN", "") for environment in found}


def test_sending_keeps_the_release_and_its_rollback(owner: Owner, world: World) -> None:
    code, output = owner.run(world, "send-secrets")
    assert (code, in_use(world), world.wrongs) == (0, {"hunter2"}, set())
    assert {(disk.current, disk.previous) for disk in world.disks.values()} == {("A123", "Z123")}
    assert "changes these variables: TOKEN" in output
    assert "hunter" not in output
    assert "already" in owner.run(world, "send-secrets")[1]
    assert world.log == ["the last checks"]


@pytest.mark.parametrize("value", ["bad", "worse"], ids=["in the trial", "after the switch"])
def test_a_value_that_breaks_the_site(owner: Owner, world: World, value: str) -> None:
    world.variables = {"TOKEN": value}
    code, output = owner.run(world, "send-secrets")
    assert (code, in_use(world)) == (1, {"hunter1"})
    assert output.endswith("The site keeps running with its earlier values.")
    assert owner.run(world, "status")[0] == 0
    assert ("send-secrets  A123     failed" in owner.run(world, "releases")[1]) == (value == "worse")


@pytest.mark.parametrize("result", [{"has_alerts": True}, {"extras": ["backup"]}, {"is_migrated": False}])
def test_values_that_need_another_release(owner: Owner, world: World, result: dict[str, object]) -> None:
    world.results["trial"] = result
    code, output = owner.run(world, "send-secrets")
    assert (code, in_use(world)) == (1, {"hunter1"})
    assert "Deploy to " in output
    assert "does not work" not in output


@pytest.mark.parametrize(
    ("variables", "loss"),
    [({"TOKEN": "hunter1"}, "return TOKEN"), ({}, "remove TOKEN"), (NEW | {"SECRET_KEY": "x"}, "change SECRET_KEY")],
)
def test_an_old_file_needs_approval(owner: Owner, world: World, variables: dict[str, str], loss: str) -> None:
    owner.run(world, "send-secrets")
    world.variables = variables
    code, output = owner.run(world, "send-secrets")
    assert (code, in_use(world)) == (1, {"hunter2"})
    assert loss in output
    assert owner.run(world, "send-secrets --replace-secrets")[0] == 0
    assert world.disks["web2"].served_with.variables == variables


@pytest.mark.parametrize("command", ["restart web3", "resync web3", "rollback", RESTORE, "send-secrets", "N"])
def test_a_machine_that_was_off_never_serves_the_old_value(owner: Owner, world: World, command: str) -> None:
    world.cut_power("web3")
    owner.run(world, "send-secrets")
    assert {world.disks[name].served_with.variables["TOKEN"] for name in ("web1", "web2")} == {"hunter2"}
    world.power_on("web3")
    assert world.server("web3") == "outdated"
    owner.run(world, command)
    assert world.server("web3") == "outdated" or world.disks["web3"].served_with.variables == NEW


@pytest.mark.parametrize("commands", [["B", "rollback"], ["B", RESTORE], ["F"], ["send-secrets", "rollback"]])
def test_no_way_back_revives_a_value(owner: Owner, world: World, commands: list[str]) -> None:
    for command in commands:
        assert owner.run(world, command)[0] == (command == "F")
    assert {code_of(disk.current) for disk in world.disks.values()} <= {"A", "Z"}
    assert in_use(world) == {"hunter2"}


def test_a_deploy_that_fails_its_trial_changes_no_value(owner: Owner, world: World) -> None:
    world.failing_task = "trial"
    assert owner.run(world, "N")[0] == 1
    assert in_use(world) == {"hunter1"}


@pytest.mark.parametrize("commands", [["N", "rollback --dry-run"], ["N", "rollback"]])
def test_a_removed_variable_is_named(owner: Owner, world: World, commands: list[str]) -> None:
    world.variables = {}
    *_, (_, output) = (owner.run(world, command) for command in commands)
    assert "release A123 was deployed with variables that the site no longer has: TOKEN." in output


@pytest.mark.parametrize("then", ["N", "send-secrets --replace-secrets"])
def test_a_failed_deploy_does_not_take_a_variable_from_the_release_that_returns(
    owner: Owner, world: World, then: str
) -> None:
    world.variables = {"RENAMED": "hunter2"}
    for _ in range(2):
        assert "no longer has" not in owner.run(world, "F")[1]
        for disk in world.disks.values():
            assert disk.served_with.of_release(disk.current) == {"TOKEN": "hunter1", "RENAMED": "hunter2"}
    assert owner.run(world, then)[0] == 0
    assert not any(b"hunter1" in disk.environment.as_script() for disk in world.disks.values())


def test_a_second_run_restarts_a_node_that_has_the_earlier_values(owner: Owner, world: World) -> None:
    earlier = world.disks["web1"].environment
    owner.run(world, "send-secrets")
    world.disks["web1"].started_with = earlier
    assert (owner.run(world, "send-secrets")[0], in_use(world)) == (0, {"hunter2"})


@pytest.mark.parametrize("command", ["rollback", RESTORE])
def test_a_key_in_the_earlier_code_needs_approval(owner: Owner, world: World, command: str) -> None:
    world.keys["A"] = "leaked"
    owner.run(world, "B")
    for option, expected, release in (("--dry-run", 0, "B123"), ("", 1, "B123"), ("--replace-secrets", 0, "A123")):
        assert world.applied == ["credit"]
        code, output = owner.run(world, f"{command} {option}")
        assert (code, world.disks["web1"].current) == (expected, release)
        assert WARNING in output
        assert ("Passwords, sessions, tokens" in output) == (command == RESTORE)


@pytest.mark.parametrize("command", ["rollback", RESTORE])
def test_the_command_that_the_status_names_finishes_it(owner: Owner, world: World, command: str) -> None:
    world.keys["A"] = "leaked"
    owner.run(world, "B")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("litefs_django.deploy.rollout.data_change.holding", vanish)
        assert owner.run(world, f"{command} --replace-secrets")[0] == 130
    assert owner.run(world, command)[0] == 0
    assert world.disks["web1"].current == "A123"


def vanish(*arguments: object, **options: object) -> None:
    raise Vanished


def test_a_failed_deploy_names_the_key_in_the_earlier_code(owner: Owner, world: World) -> None:
    world.keys["A"] = "leaked"
    assert WARNING in owner.run(world, "F")[1].splitlines()[-1]
    assert world.disks["web1"].current == "A123"


def test_a_failed_comparison_stops_no_automatic_rollback(
    owner: Owner, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OldSecrets, "find", Mock(side_effect=Unreachable("web1 is unreachable")))
    assert "All machines run release A123 again" in owner.run(world, "F")[1]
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
