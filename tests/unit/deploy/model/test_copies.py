"""Which machine keeps a copy, and how a restore gets it. test_interruptions.py interrupts such a restore."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from litefs_django.deploy.commands.restoring import Restore
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import RESTORE_COPY, prepare
from tests.unit.deploy.model.world import World, code_of


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def counts(world: World) -> list[int]:
    return [len(disk.copies) for disk in world.disks.values()]


@pytest.mark.parametrize(("count", "expected"), [(1, [1]), (2, [0, 1, 0]), (3, [0, 1, 0])])
def test_a_migration_keeps_a_copy(owner: Owner, count: int, expected: list[int]) -> None:
    world = prepare(owner, count, "N")
    assert not any(counts(world))
    assert f"`litefs_deploy {RESTORE_COPY}`" in owner.run(world, "B")[1]
    assert counts(world) == expected


def test_a_migration_without_a_copy_needs_approval(owner: Owner) -> None:
    world = World(3)
    world.failing_task = "prepare_copy"
    owner.accepts_data_loss = False
    code, output = owner.run(world, "B")
    assert (code, world.applied) == (1, [])
    assert "On web2: prepare_copy fails\nOn web1: prepare_copy fails" in output
    assert owner.run(world, "B --accept-data-loss")[0] == 0


def test_a_restore_fetches_the_copy_and_names_its_undo(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    assert "Data: as of 1970-01-01 09:00:01 JST" in owner.run(world, f"{RESTORE_COPY} --dry-run")[1]
    code, output = owner.run(world, RESTORE_COPY)
    assert (code, code_of(world.disks["web1"].current), counts(world)) == (0, "A", [2, 1, 0])
    assert "run: manage.py litefs_deploy restore 1970-01-01T000002Z-before-restore" in output
    assert "already restored" in owner.run(world, RESTORE_COPY)[1]


def test_the_list_names_a_machine_that_is_missing(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    code, output = owner.run(world, "restore")
    assert (code, world.log) == (0, ["the last checks"])
    assert RESTORE_COPY.removeprefix("restore ") in output
    assert "without shared files, on web2" in output
    world.cut_power("web2")
    code, output = owner.run(world, RESTORE_COPY)
    assert (code, world.restored) == (1, set())
    assert "the copies on web2 are unreachable" in output


def test_damaged_present_data_does_not_stop_a_restore(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    world.failing_task = "keep_before_restore"
    code, output = owner.run(world, RESTORE_COPY)
    assert code == 0
    assert "the present data cannot be kept as a copy" in output
    assert "To undo" not in output


def test_a_release_without_the_task_is_refused_before_any_change(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    world = prepare(owner, 3, "B")
    install = Restore._install
    monkeypatch.setattr(Restore, "_install", lambda *args: replace(install(*args), can_pause=False))
    code, output = owner.run(world, RESTORE_COPY)
    assert (code, world.restored) == (1, set())
    assert "Deploy the same code once with this version" in output
