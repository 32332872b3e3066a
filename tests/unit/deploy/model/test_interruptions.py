"""Each command meets each fault at each of its points. The same command follows, or another one, or none.

tests/system/deploy replays an interrupted rollback and an interrupted restore on real machines.
"""

import pickle
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from litefs_django.deploy.console import Console
from tests.support.messages import NEEDS_ROLLBACK, RETIRED
from tests.support.variants import slow
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.world import World, code_of

VANISHES, MOVES, DIES = "the computer vanishes", "the primary moves", ("the primary dies", "a replica dies")
RESTORE = "restore 17:59"
RESTORE_COPY = "restore 1970-01-01T000001Z-before-migration"
# The number of machines, the commands before, the command, and the other commands that may follow it.
SCENARIOS = {
    "deploy": (3, [], "N", ["rollback"]),
    "deploy with a migration": (3, [], "B", ["rollback", "C"]),
    "deploy that rolls back": (3, [], "F", ["C"]),
    "rollback": (3, ["N"], "rollback", ["N"]),
    "rollback of a migration": (3, ["B"], "rollback", ["C", RESTORE]),
    "rollback of a failed deploy": (3, ["G"], "rollback", []),
    "rollback on one machine": (1, ["B"], "rollback", ["C"]),
    "rollback with a witness": (2, ["B"], "rollback", []),
    "restore": (3, [], RESTORE, ["N"]),
    "restore before a migration": (3, ["B"], RESTORE, ["C", "rollback"]),
    "restore on one machine": (1, ["B"], RESTORE, ["C"]),
    "restore of a copy": (3, ["B"], RESTORE_COPY, ["C", "rollback"]),
    "restore of a copy on one machine": (1, ["B"], RESTORE_COPY, ["C"]),
    "restore of a copy with a witness": (2, ["B"], RESTORE_COPY, []),
    "new variables": (3, [], "send-secrets", ["N", "rollback"]),
    "download": (3, [], "download", []),
    "shrink": (3, [], "shrink", ["N"]),
    "update": (3, [], "upgrade-os", ["N"]),
    "resync": (3, [], "resync web1", ["N"]),
    "new secret": (3, [], "change-cluster-secret", ["N", "restart web1"]),
    "removal": (4, [], "remove web1", []),
}
QUICK = ("deploy with a migration", "rollback of a migration", "restore before a migration", "restore on one machine")


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def copy(world: World) -> World:
    copied: World = pickle.loads(pickle.dumps(world))
    return copied


def prepare(owner: Owner, count: int, *commands: str) -> World:
    world = World(count)
    for command in commands:
        assert owner.run(world, command)[0] == (command == "G")
    return world


def interrupted(
    owner: Owner, start: World, command: str, faults: Sequence[str] = (VANISHES, MOVES, *DIES)
) -> Iterator[tuple[str, World, int]]:
    """Yield a description of each point and fault, the machines afterwards, and the command's exit code."""
    owner.run(whole := copy(start), command)
    for point, step in enumerate(whole.log):
        for fault in (VANISHES, DIES[0]) if len(start.names) == 1 else faults:
            world = copy(start)
            world.fault, world.fault_at = fault, point
            yield f"{fault} before {step} ({point})", world, owner.run(world, command)[0]


def advice(owner: Owner, world: World) -> str | None:
    """Return the arguments with which the status says to finish; "" for a deploy."""
    found = re.search(r"(?m)Fix \(unfinished\): .*litefs_deploy ?(.*)", owner.run(world, "status")[1])
    return found[1] if found else None


def power_on(world: World) -> None:
    for name in (name for name, disk in world.disks.items() if not disk.is_on):
        world.power_on(name)
    for _ in range(2):  # the worst primary gets its turn
        world.move_primary()


def find_wrongs(owner: Owner, scenario: str) -> tuple[int, dict[str, set[str]]]:
    """Return the number of points and faults, and what goes wrong at them."""
    count, before, command, others = SCENARIOS[scenario]
    start = prepare(owner, count, *before)
    if command == "send-secrets":
        start.variables = {"TOKEN": "hunter2"}
    owner.run(end := copy(start), command)
    found, seen = {}, {}
    for where, world, code in interrupted(owner, start, command):
        if code == 0 and command != "download" and world.outcome(end.checkout) != end.outcome(end.checkout):
            world.wrongs.add("the command reports success too early")
        world.log, world.fault = [], ""
        if (state := repr(vars(world))) not in seen:  # many points lead to the same state
            seen[state] = world.wrongs | set(go_on(owner, world, start, end, command))
            for other in others:
                seen[state] |= set(do_something_else(owner, copy(world), other))
        found[where] = seen[state]
    return len(found), {where: wrongs for where, wrongs in found.items() if wrongs}


def go_on(owner: Owner, world: World, start: World, end: World, command: str) -> Iterator[str]:
    """Follow the advice, or else repeat an incomplete command: after a dead machine has returned, and before."""
    alive = [name for name in end.checkout if world.disks[name].is_on]
    choices = [True, False] if 0 < len(alive) < len(end.checkout) else [True]
    for is_back in choices:
        again = copy(world)
        if is_back:
            power_on(again)
        finish, found = advice(owner, again), again.outcome(alive)
        is_between = found not in (start.outcome(alive), end.outcome(alive))
        if finish is None and is_between and not needs_no_intent(owner, again, start, command, alive):
            yield "the status does not say what is unfinished"
        if finish is not None or found != end.outcome(alive) or world.is_told_to_repeat:
            if NEEDS_ROLLBACK in (output := owner.run(again, finish or command)[1]):
                output = owner.run(again, "rollback")[1]
            # Before a restore has changed anything, its copy may be on only one machine.
            lacks_copy = "No machine has the copy" in output and again.outcome(alive) == start.outcome(alive)
            may_wait = not is_back and (lacks_copy or "needs all nodes" in output)
            if again.outcome(alive) != end.outcome(alive) and not may_wait:
                yield f"it stays incomplete: {output[-150:]}"
            if "There is no release" in output:
                yield "the advice leads to an error"
        power_on(again)
        outdated = [name for name in end.checkout if again.server(name) == "outdated"]
        if not all(catch_up(owner, again, name, command) for name in outdated):
            yield "the advice for an outdated machine leads to another release, or does not help"
        yield from again.wrongs


def needs_no_intent(owner: Owner, world: World, start: World, command: str, alive: Sequence[str]) -> bool:
    """An update is complete for each machine that has it. A node that a resync has stopped has a finding of its own."""
    if command == "upgrade-os":
        for name, disk in (start := copy(start)).disks.items():
            disk.is_updated = world.disks[name].is_updated
        return world.outcome(alive) == start.outcome(alive)
    return command == "resync web1" and "stopped on web1" in owner.run(world, "status")[1]


def catch_up(owner: Owner, world: World, name: str, command: str) -> bool:
    """Follow the advice for a machine that has missed this command. Return True if it then serves the others' code."""
    deployed = code_of(world.disks[world.primary].current)
    finish = advice(owner, world)
    owner.run(world, f"restart {name}" if finish is None else finish or command)
    return (code_of(world.disks[name].current), world.server(name)) == (deployed, "serving")


def do_something_else(owner: Owner, world: World, command: str) -> Iterator[str]:
    """A command may refuse, if it names one that succeeds."""
    power_on(world)
    world.has_new_writes = False
    code, output = owner.run(world, command)
    if code and (finish := advice(owner, world)):
        owner.run(world, finish)
        code, output = owner.run(world, command)
    is_back = command == "rollback" and not any(disk.previous for disk in world.disks.values())
    if code and not is_back:
        if any(world.server(name) == "outdated" for name in world.checkout) or "another cluster" in output:
            return  # it has missed the command, and the status says so
        yield f"{command} fails: {output[-150:]}"
    if any(code_of(disk.previous) in ("F", "G") for disk in world.disks.values()):
        yield f"after {command}, a rollback would go to a release that has never served"
    yield from world.wrongs


@pytest.mark.parametrize("scenario", [name if name in QUICK else slow(name) for name in SCENARIOS])
def test_interruptions(owner: Owner, scenario: str) -> None:
    count, wrongs = find_wrongs(owner, scenario)
    print(f"{scenario}: {len(wrongs)} of {count} wrong")
    assert count >= 4
    assert not wrongs, "\n".join(f"{where}: {texts}" for where, texts in wrongs.items())


def test_a_rollback_names_the_migrations_that_stay(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    world = prepare(owner, 3, "B")
    task = World.task

    def with_additions(self: World, name: str, migrations: list[str], kind: str, values: dict[str, Any]) -> object:
        return {"kept": ["shop.0002"]} if kind == "plan_way_back" else task(self, name, migrations, kind, values)

    monkeypatch.setattr(World, "task", with_additions)
    output = owner.run(world, "rollback")[1]
    assert "Migrations that stay applied: shop.0002. A deploy skips an applied migration even if you edit it" in output


def test_own_code_is_unapplied_only_by_a_person(owner: Owner) -> None:
    world = World(3)
    code, output = owner.run(world, "G")
    assert (code, world.applied) == (1, ["credit", "python"])
    assert f"stay applied {NEEDS_ROLLBACK}: python." in output
    assert owner.run(world, "rollback")[0] == 0
    assert world.outcome(world.names) == World(3).outcome(world.names)


@pytest.mark.parametrize("command", ["rollback", RESTORE])
@pytest.mark.parametrize("dead", [[], ["web3"]])
def test_a_failure_before_any_change_keeps_the_release(owner: Owner, command: str, dead: list[str]) -> None:
    world = prepare(owner, 3, "B")
    for name in dead:
        world.cut_power(name)
    before, world.reverse_fails = world.outcome(["web1", "web2"]), True
    assert owner.run(world, command)[1].endswith("The data is unchanged, and the site keeps its release.")
    assert (world.outcome(["web1", "web2"]), advice(owner, world)) == (before, None)
    world.reverse_fails = False
    owner.run(world, command)
    assert (code_of(world.disks["web1"].current), world.wrongs) == ("A", set())


@pytest.mark.slow
@pytest.mark.parametrize("command", ["rollback", RESTORE])
@pytest.mark.parametrize("count", [2, 5])
def test_a_machine_that_has_missed_the_pins(owner: Owner, command: str, count: int) -> None:
    start = prepare(owner, count, "B")
    start.cut_power("web2")
    for where, world, _ in interrupted(owner, start, command, DIES[:1]):
        for name in ("web1", "web2") if count == 2 else ("web2",):  # the witness does not elect one that is behind
            world.power_on(name)
        if "web2" in world.candidates():
            world.primary = "web2"
        world.settle()
        assert not world.wrongs, where


@pytest.mark.slow
def test_a_rollback_goes_to_the_last_release_that_has_served(owner: Owner) -> None:
    for where, world, _ in interrupted(owner, World(3), "N"):
        power_on(world)
        served = {code_of(disk.current) for name, disk in world.disks.items() if world.server(name) == "serving"}
        assert owner.run(world, "B")[0] == 0, where
        assert {code_of(disk.previous) for disk in world.disks.values()} == {"N" if served == {"N"} else "A"}, where


def test_an_intent_does_not_outlast_a_later_switch(owner: Owner) -> None:
    world = next(world for where, world, _ in interrupted(owner, World(3), "N") if "web2 configure" in where)
    assert advice(owner, world) == ""
    for disk in world.disks.values():
        world.switch(disk, disk.current, disk.previous, "9", publishes=True)
    assert advice(owner, world) is None


@pytest.mark.slow
def test_a_failed_deploy_unapplies_only_its_own_migrations(owner: Owner) -> None:
    for where, world, _ in interrupted(owner, World(3), "B", [VANISHES, DIES[1]]):
        power_on(world)
        before = world.applied
        assert owner.run(world, "F")[0] == 1
        assert (world.applied, world.wrongs) == (before, set()), where


def test_the_release_of_an_outdated_machine_unapplies_nothing(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    world.cut_power("web3")
    for code in "ZN":  # as if they had removed the app, and left its tables
        world.applied = []
        owner.run(world, code)
    world.applied = ["credit"]
    world.power_on("web3")
    owner.run(world, "rollback")
    assert (code_of(world.disks["web3"].current), world.applied) == ("Z", ["credit"])


def test_a_machine_that_has_missed_a_restore_needs_no_deploy(owner: Owner) -> None:
    (world := World(3)).cut_power("web3")
    owner.run(world, RESTORE)
    world.power_on("web3")
    assert (world.server("web3"), owner.run(world, "restart web3")[0]) == ("outdated", 0)


@pytest.mark.parametrize("follows_advice", [True, False])
@pytest.mark.parametrize(
    ("before", "command"), [([], "N"), (["G"], "rollback"), (["B"], "rollback"), ([], RESTORE), (["B"], RESTORE)]
)
def test_an_outdated_machine_catches_up(owner: Owner, before: list[str], command: str, follows_advice: bool) -> None:
    """Nodes of earlier versions advise to repeat the command."""
    world = prepare(owner, 3, *before)
    owner.run(end := copy(world), command)
    world.cut_power("web3")
    owner.run(world, command)
    world.power_on("web3")
    catch_up(owner, world, "web3", command) if follows_advice else owner.run(world, command)
    assert (world.outcome(world.names), world.wrongs) == (end.outcome(world.names), set())


def test_only_a_person_repeats_a_finished_restore(owner: Owner) -> None:
    world = prepare(owner, 3, RESTORE)
    code, output = owner.run(world, RESTORE)
    assert (code, world.wrongs) == (1, set())
    assert "was already restored to 17:59" in output
    assert owner.run(world, "restore 17:58")[0] == 0


def test_a_restore_tries_the_later_migrations_first(owner: Owner) -> None:
    world = prepare(owner, 3, "B", "C")  # no stored release fits the old data
    world.fails_on_restored_data = True
    code, output = owner.run(world, RESTORE)
    assert (code, world.restored) == (1, set())
    assert "needs a row" in output
    assert "The site would not start. Nothing was changed." in output

    world = prepare(owner, 3, "B")
    world.fails_on_restored_data = True
    code, output = owner.run(world, RESTORE)
    assert (code, code_of(world.disks["web1"].current)) == (0, "A")
    assert "Correct them before you deploy that release again." in output


def test_a_second_rollback_asks(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    world, questions = prepare(owner, 3, "G", "rollback"), list[str]()
    monkeypatch.setattr(Console, "insist", lambda _, problem, question: questions.append(problem))
    assert owner.run(world, "rollback")[0] == 0
    (question,) = questions
    assert "The last rollback, to release A123, is complete. Another one goes further back, to Z123" in question


@pytest.mark.slow
def test_a_rollback_during_a_removal_goes_back_or_refuses(owner: Owner) -> None:
    for where, world, _ in interrupted(owner, prepare(owner, 4, "N"), "remove web1", [VANISHES]):
        if owner.run(world, "rollback")[0]:
            assert advice(owner, world) == "remove web1", where
        else:
            assert code_of(world.disks["web2"].current) == "A", where


def lose_the_majority(world: World) -> World:
    for name in ("web1", "web2"):
        world.cut_power(name)
    return world


def test_a_recovery_keeps_the_code_and_the_way_back(owner: Owner) -> None:
    start = lose_the_majority(prepare(owner, 3, "B"))
    for where, world, _ in interrupted(owner, start, "abandon-lost", [VANISHES, DIES[0]]):
        world.power_on("web3")
        assert owner.run(world, "abandon-lost")[0] == 0, where
        disk = world.disks["web3"]
        assert (world.checkout, code_of(disk.current), disk.started) == (("web3",), "B", disk.current), where
        assert owner.run(world, "rollback")[0] == 0, where
        assert (code_of(disk.current), world.server("web3"), world.wrongs) == ("A", "serving", set()), where


@pytest.mark.slow
@pytest.mark.parametrize("command", ["B", RESTORE])
def test_a_recovery_after_an_interruption_needs_no_deploy(owner: Owner, command: str) -> None:
    for where, world, _ in interrupted(owner, World(3), command, [VANISHES]):
        has_changed_data = world.applied or any(disk.unswitched for disk in world.disks.values())
        if owner.run(lose_the_majority(world), "abandon-lost")[0]:
            assert has_changed_data, where
            assert owner.run(world, advice(owner, world) or "rollback")[0] == 0, where
        assert (world.server("web3"), world.wrongs) == ("serving", set()), where


@pytest.mark.slow
@pytest.mark.parametrize("command", ["rollback", RESTORE])
def test_a_recovery_does_not_forget_a_change_of_the_data(owner: Owner, command: str) -> None:
    points = interrupted(owner, prepare(owner, 3, "B"), command)
    world = lose_the_majority(next(it for where, it, _ in points if "primary dies before web1 switch after" in where))
    assert owner.run(world, "abandon-lost")[1].endswith(f"manage.py litefs_deploy {command}")
    assert owner.run(world, command)[0] == 0
    assert (code_of(world.disks["web3"].current), world.server("web3"), world.wrongs) == ("A", "serving", set())


@pytest.mark.parametrize("command", ["N", "rollback", "restart web1", "change-cluster-secret", "abandon-lost"])
@pytest.mark.parametrize("removal", ["abandon-lost", "remove web1 web2"])
def test_an_older_checkout_brings_no_machine_back(owner: Owner, removal: str, command: str) -> None:
    world = lose_the_majority(World(3)) if removal == "abandon-lost" else World(3)
    assert owner.run(world, removal)[0] == 0
    power_on(world)
    world.checkout = world.names
    code, output = owner.run(world, command)
    assert (code, world.log) == (1, [])
    assert f"web1 (10.0.0.1) {RETIRED}" in output
