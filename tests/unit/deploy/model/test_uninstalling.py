"""`uninstall` keeps the data, unless the owner agrees to its loss."""

from pathlib import Path

import pytest

from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import RESTORE, interrupted, power_on
from tests.unit.deploy.model.test_subcommands import serving
from tests.unit.deploy.model.world import World


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def deleted(world: World) -> list[str]:
    return [name for name, disk in world.disks.items() if disk.is_deleted]


def test_only_a_deploy_brings_the_site_back(owner: Owner) -> None:
    world = World(3)
    assert owner.run(world, "uninstall")[0] == 0
    assert (serving(world), deleted(world)) == ({}, [])
    for command in ("status", "restart web1", "rollback", RESTORE, "send-secrets", "upgrade-os", "replace web1"):
        code, output = owner.run(world, command)
        assert (code, serving(world)) == (1, {}), command
        assert "deploy brings it back" in output, command
    assert owner.run(world, "B")[0] == 0
    assert (serving(world), world.wrongs) == (dict.fromkeys(world.names, "B"), set())


def test_deleting_needs_approval(owner: Owner) -> None:
    world = World(3)
    owner.accepts_data_loss = False
    assert owner.run(world, "uninstall --delete-data")[0] == 1
    assert (len(serving(world)), deleted(world)) == (3, [])
    assert owner.run(world, "uninstall --accept-data-loss")[0] == 0
    assert deleted(world) == []
    assert owner.run(world, "uninstall --delete-data --accept-data-loss")[0] == 0
    assert deleted(world) == list(world.names)


def test_another_cluster_with_the_domain_is_not_deleted(owner: Owner) -> None:
    world = World(3)
    world.disks["web2"].secret = "another"
    assert "belongs to another cluster" in owner.run(world, "uninstall --delete-data")[1]
    assert deleted(world) == []


def test_a_second_run_finishes_an_interrupted_one(owner: Owner) -> None:
    command = "uninstall --delete-data"
    for where, world, code in interrupted(owner, World(3), command):
        assert code or len(deleted(world)) == 3, where
        power_on(world)
        owner.run(world, command)
        assert len(deleted(world)) == 3, where
