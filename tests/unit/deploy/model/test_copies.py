"""Which machine keeps a copy, and how a restore gets it. test_interruptions.py interrupts such a restore."""

from pathlib import Path

import pytest

from litefs_django.deploy.common.kept_copy import BEFORE_MIGRATION
from tests.support.messages import MAY_LACK_WRITES
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import RESTORE_COPY, prepare
from tests.unit.deploy.model.world import World, code_of, kept_copy


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def counts(world: World) -> list[int]:
    return [len(disk.copies) for disk in world.disks.values()]


@pytest.mark.parametrize(("count", "expected"), [(1, [1]), (2, [1, 1, 0]), (3, [0, 1, 1])])
def test_a_migration_keeps_a_copy(owner: Owner, count: int, expected: list[int]) -> None:
    world = prepare(owner, count, "N")
    assert not any(counts(world))
    assert f"`litefs_deploy {RESTORE_COPY}`" in owner.run(world, "B")[1]
    assert counts(world) == expected


def write_until_held(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a visitor write just before the primary's server stops."""
    point = world.point

    def write_first(name: str, step: str) -> None:
        if (name, step) == (world.primary, "hold_requests"):
            world.position += 1
        point(name, step)

    monkeypatch.setattr(world, "point", write_first)


@pytest.mark.parametrize(("code", "exit_code"), [("B", 0), ("G", 1)])
def test_the_copy_has_the_last_write_before_the_hold(
    owner: Owner, monkeypatch: pytest.MonkeyPatch, code: str, exit_code: int
) -> None:
    """That includes a release that fails after its migrations."""
    world = World(3)
    write_until_held(world, monkeypatch)
    result, output = owner.run(world, code)
    copy = kept_copy(BEFORE_MIGRATION, 2)
    assert (result, world.position) == (exit_code, 3)
    assert f"is kept on web2, web3: `litefs_deploy restore {copy.name}`" in output
    assert world.disks["web2"].copies == world.disks["web3"].copies == {copy.as_json()}
    held = world.log[world.log.index("web1 hold_requests") : world.log.index("web1 end_hold")]
    assert not [step for step in held if "--task" in step], "requests do not wait for the copy"


def test_the_first_copy_remains_if_the_last_writes_cannot_be_added(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(3)
    write_until_held(world, monkeypatch)
    world.failing_task = "advance_copy"
    code, output = owner.run(world, "B")
    assert (code, counts(world)) == (0, [0, 1, 1])
    assert f"the copy {kept_copy(BEFORE_MIGRATION, 1).name} on web2 {MAY_LACK_WRITES}" in output
    assert "is kept on" not in output


def test_the_copy_survives_the_loss_of_a_machine(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    world.cut_power("web2")
    owner.run(world, RESTORE_COPY)
    assert world.restored == {"first", "second"}


def test_a_migration_without_a_copy_needs_approval(owner: Owner) -> None:
    world = World(3)
    world.failing_task = "keep_before_migration"
    owner.accepts_data_loss = False
    code, output = owner.run(world, "B")
    assert (code, world.applied) == (1, [])
    assert all(f"On {name}: keep_before_migration fails" in output for name in world.names)
    assert owner.run(world, "B --accept-data-loss")[0] == 0


def test_a_restore_fetches_the_copy_and_names_its_undo(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    assert "Data: as of 1970-01-01 09:00:01 JST" in owner.run(world, f"{RESTORE_COPY} --dry-run")[1]
    code, output = owner.run(world, RESTORE_COPY)
    assert (code, code_of(world.disks["web1"].current), counts(world)) == (0, "A", [2, 1, 1])
    assert "run: manage.py litefs_deploy restore 1970-01-01T000002Z-before-restore" in output
    assert "already restored" in owner.run(world, RESTORE_COPY)[1]


def test_the_list_names_a_machine_that_is_missing(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    code, output = owner.run(world, "restore")
    assert (code, world.log) == (0, ["the last checks"])
    assert RESTORE_COPY.removeprefix("restore ") in output
    assert "without shared files, on web2, web3" in output
    world.disks["web3"].copies.clear()
    world.cut_power("web2")
    code, output = owner.run(world, RESTORE_COPY)
    assert (code, world.restored) == (1, set())
    assert "the copies on web2 are unreachable" in output


def test_the_list_has_a_copy_only_after_a_migration(owner: Owner) -> None:
    world = prepare(owner, 3, "N")
    assert BEFORE_MIGRATION not in owner.run(world, "restore")[1]
    owner.run(world, "B")
    assert BEFORE_MIGRATION in owner.run(world, "restore")[1]


def test_damaged_present_data_does_not_stop_a_restore(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    world.failing_task = "keep_before_restore"
    code, output = owner.run(world, RESTORE_COPY)
    assert code == 0
    assert "the present data cannot be kept as a copy" in output
    assert "To undo" not in output
