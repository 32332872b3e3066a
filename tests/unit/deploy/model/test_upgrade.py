"""Machines of an earlier format. tests/system/deploy/test_upgrade.py upgrades real ones."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.layout import MACHINE_FORMAT
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.node_settings import MEDIA
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import installing, steps
from tests.support.messages import MIGRATES_AGAIN
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import advice, copy, interrupted, power_on
from tests.unit.deploy.model.world import Vanished, World, code_of

RESTORE = "restore 2020-12-24T17:59"
LAST = 11  # the machine format of the last release


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def deployed_with(format: int, count: int = 3) -> World:
    world = World(count)
    world.formats = {"A": format, "Z": format}
    return world


def served(world: World) -> list[str]:
    return [code_of(disk.current) for name, disk in world.disks.items() if world.server(name) == "serving"]


@pytest.mark.slow
@pytest.mark.parametrize(("count", "code"), [(1, "B"), (2, "N"), (3, "B")])
def test_an_interrupted_upgrade_can_run_again(owner: Owner, count: int, code: str) -> None:
    start = deployed_with(LAST, count)
    end = copy(start)
    assert owner.run(end, code)[0] == 0
    assert (served(end), end.wrongs) == ([code] * count, set())
    for where, world, _ in interrupted(owner, start, code):
        power_on(world)
        if served(world) not in (served(start), served(end)) and "dies" not in where:
            assert advice(owner, world) == "", where
        assert owner.run(world, code)[0] == 0, where
        assert (world.outcome(world.names), world.wrongs) == (end.outcome(end.names), set()), where


@pytest.mark.parametrize("format", [10, LAST])
def test_the_nodes_stop_only_with_approval(owner: Owner, monkeypatch: pytest.MonkeyPatch, format: int) -> None:
    world = deployed_with(format)
    plan = owner.run(world, "B --dry-run")[1]
    assert ("Migrations: credit." if format == LAST else "Migrations and requests: unknown") in plan
    assert "so the deploy stops all nodes" in plan
    monkeypatch.setattr(Console, "confirm", Mock(side_effect=DeployError("Canceled.")))
    code, output = owner.run(world, "B")
    assert (code, served(world), advice(owner, world)) == (1, ["A"] * 3, None)
    assert "so the deploy stops all nodes" in output


@pytest.mark.parametrize(("task", "has_stopped"), [("rehearse_exported", False), ("trial", True)])
def test_the_old_release_serves_after_a_failed_trial(owner: Owner, task: str, has_stopped: bool) -> None:
    world = deployed_with(LAST)
    world.failing_task = task
    assert owner.run(world, "B")[0] == 1
    assert ("web1 stop" in world.log) == has_stopped
    assert (served(world), advice(owner, world), world.wrongs) == (["A"] * 3, None, set())


def test_a_release_that_fails_after_the_switch_needs_a_correction(owner: Owner) -> None:
    world = deployed_with(LAST)
    code, output = owner.run(world, "F")
    assert (code, advice(owner, world)) == (1, "")
    assert "Deploy a correction" in output
    assert owner.run(world, "C")[0] == 0
    assert (served(world), world.wrongs) == (["C"] * 3, set())


def test_a_machine_that_has_missed_the_upgrade_stops_alone(owner: Owner) -> None:
    world = deployed_with(LAST)
    world.cut_power("web3")
    owner.run(world, "N")
    world.power_on("web3")
    assert owner.run(world, "N")[0] == 0
    assert [step for step in world.log if step.endswith(" stop")] == ["web3 stop"]
    assert (served(world), world.wrongs) == (["N"] * 3, set())


@pytest.mark.parametrize(
    "command", ["rollback", RESTORE, "download", "restart web1", "upgrade-os", "remove web1", "replace web1"]
)
def test_subcommands_name_the_deploy(owner: Owner, command: str) -> None:
    world = deployed_with(LAST, 4)
    code, output = owner.run(world, command)
    assert (code, world.log) == (1, [])
    assert "too old for this command. Deploy first" in output


def test_the_status_works(owner: Owner) -> None:
    code, output = owner.run(deployed_with(LAST), "status")
    assert code == 0
    assert "A deploy upgrades it." in output


def test_no_way_leads_back_to_a_release_that_is_too_old(owner: Owner) -> None:
    world = deployed_with(LAST)
    owner.run(world, "B")
    count = len(world.log)
    code, output = owner.run(world, "rollback")
    assert (code, world.log[count:]) == (1, [])
    assert "its litefs_django is too old" in output
    assert MIGRATES_AGAIN in owner.run(world, RESTORE)[1]
    assert served(world) == ["B"] * 3


@pytest.mark.parametrize("way_back", ["rollback", RESTORE])
def test_the_present_format_deploys_and_returns_while_it_serves(owner: Owner, way_back: str) -> None:
    world = deployed_with(MACHINE_FORMAT)
    assert "Migrations: credit." in owner.run(world, "B --dry-run")[1]
    assert "17:59:00 JST" in owner.run(world, f"{RESTORE} --dry-run")[1]
    for command, expected in (("B", "B"), (way_back, "A")):
        assert owner.run(world, command)[0] == 0
        assert "web1 stop" not in world.log
        assert (served(world), world.wrongs) == ([expected] * 3, set())


def test_a_rollback_asks_after_an_interrupted_move_of_uploads(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    """The release that has not been switched to is the only one that finds them."""

    def pin_and_die(cluster: Cluster, console: Console, release: object) -> None:
        cluster.each(lambda machine: machine.change("pin"), cluster.data_nodes)
        raise Vanished

    def read_stored(cluster: Cluster, id: str) -> Release:
        return replace(original(cluster, id), shared={MEDIA: "media"} if code_of(id) == "B" else {})

    world = deployed_with(MACHINE_FORMAT)
    with monkeypatch.context() as patch:
        patch.setattr(steps.Rollout, "must_move_uploads", lambda self: True)
        patch.setattr(steps, "move_uploads", pin_and_die)
        assert owner.run(world, "B")[0] == 130
    original = installing.read_stored
    monkeypatch.setattr(installing, "read_stored", read_stored)
    monkeypatch.setattr(Console, "insist", Mock(side_effect=DeployError("Canceled.")))
    assert owner.run(world, "rollback")[0] == 1
    assert "does not use the shared directory" in Console.insist.call_args.args[0]
