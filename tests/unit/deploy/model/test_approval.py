"""--noinput alone loses no data, and a job that runs again goes no further back."""

import io
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from tests.support.variants import slow
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import (
    RESTORE,
    RESTORE_COPY,
    interrupted,
    lose_the_majority,
    power_on,
    prepare,
)
from tests.unit.deploy.model.world import World, code_of


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


@pytest.mark.parametrize("command", ["rollback", RESTORE, RESTORE_COPY, "abandon-lost"])
def test_a_loss_needs_its_option(owner: Owner, command: str) -> None:
    world = prepare(owner, 3, "B")
    if command == "abandon-lost":
        lose_the_majority(world)
    owner.accepts_data_loss = False
    before = world.outcome(world.names), world.checkout, world.disks["web3"].intent
    code, output = owner.run(world, command)
    assert (code, (world.outcome(world.names), world.checkout, world.disks["web3"].intent)) == (1, before)
    assert output.endswith("Confirm it in a terminal, or add --accept-data-loss.")
    assert owner.run(world, f"{command} --accept-data-loss")[0] == 0


def test_a_migration_that_deletes_data_needs_the_option(owner: Owner) -> None:
    world = World(3)
    world.deletes_data = True
    owner.accepts_data_loss = False
    assert (owner.run(world, "B")[0], world.applied) == (1, [])
    assert not any(disk.copies for disk in world.disks.values())
    assert (owner.run(world, "B --accept-data-loss")[0], world.applied) == (0, ["credit"])


def test_no_option_is_needed_without_a_loss(owner: Owner) -> None:
    owner.accepts_data_loss = False
    prepare(owner, 4, "N", "rollback", "B", "resync web1", "remove web1")


def test_no_terminal_is_no_approval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    console = Console(Mock(), Mock(), is_interactive=True, verbosity=0)
    with pytest.raises(DeployError, match="add --accept-data-loss"):
        console.confirm_loss("Continue")
    console.accepts_data_loss = True
    with pytest.raises(DeployError, match=r"^It needs a person\.$"):
        console.insist("It needs a person.", "Continue")


@pytest.mark.parametrize("deployed", ["N", "B", "F", "G"])
def test_a_repeated_rollback_stays_at_its_release(owner: Owner, deployed: str) -> None:
    """The deploy of F has already rolled back."""
    owner.run(world := World(3), deployed)
    for _ in range(3):
        owner.run(world, "rollback")
        assert {code_of(disk.current) for disk in world.disks.values()} == {"A"}


@pytest.mark.parametrize("deployed", [slow("N"), slow("G")])
def test_a_retried_rollback_stays_at_its_release(owner: Owner, deployed: str) -> None:
    for where, world, _ in interrupted(owner, prepare(owner, 3, deployed), "rollback"):
        owner.run(world, "rollback")
        power_on(world)
        for _ in range(2):
            owner.run(world, "rollback")
        assert {code_of(disk.current) for disk in world.disks.values()} == {"A"}, where
