"""The loss of most machines, when new ones take their names."""

from pathlib import Path

import pytest

from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_advice import reinstall
from tests.unit.deploy.model.test_interruptions import VANISHES, interrupted, lose_the_majority
from tests.unit.deploy.model.test_subcommands import serving
from tests.unit.deploy.model.world import World, code_of


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def with_outdated_survivor(owner: Owner) -> World:
    world = World(3)
    world.cut_power("web3")
    owner.run(world, "N")
    world.power_on("web3")
    assert world.server("web3") == "outdated"
    return lose_the_majority(world)


def test_a_deploy_without_a_majority_names_the_way_on(owner: Owner) -> None:
    world = lose_the_majority(World(3))
    code, output = owner.run(world, "N")
    assert (code, world.log) == (1, [])
    assert "`litefs_deploy abandon-lost`" in output


def test_one_new_machine_is_not_enough(owner: Owner) -> None:
    world = reinstall(lose_the_majority(World(3)), "web1")
    assert (owner.run(world, "abandon-lost")[0], world.log, world.checkout) == (1, [], world.names)


def test_new_machines_get_the_release_of_an_outdated_survivor(owner: Owner) -> None:
    world = reinstall(with_outdated_survivor(owner), "web1", "web2")
    assert owner.run(world, "abandon-lost")[0] == 0
    assert (serving(world), world.members) == (dict.fromkeys(world.names, "A"), set(world.names))
    assert owner.run(world, "N")[0] == 0
    assert ({code_of(disk.previous) for disk in world.disks.values()}, world.wrongs) == ({"A"}, set())


@pytest.mark.slow
def test_an_interrupted_recovery_with_new_machines_can_run_again(owner: Owner) -> None:
    start = reinstall(with_outdated_survivor(owner), "web1", "web2")
    for where, world, _ in interrupted(owner, start, "abandon-lost", [VANISHES]):
        assert owner.run(world, "abandon-lost")[0] == 0, where
        assert (serving(world), world.wrongs) == (dict.fromkeys(world.names, "A"), set()), where
        assert code_of(world.disks["web3"].previous) == "Z", where
