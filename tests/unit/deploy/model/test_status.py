"""The words of `status`, and that its advice mends each problem at the first try."""

import re
import threading
import time
from collections.abc import Callable
from concurrent import futures
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.deploy.commands import status
from litefs_django.deploy.common.kept_copy import BEFORE_MIGRATION, DAILY
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.this_site import here
from litefs_django.health.rules import Rule
from litefs_django.system.threads import run_in_thread
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_advice import reinstall
from tests.unit.deploy.model.test_interruptions import RESTORE, VANISHES, interrupted, prepare
from tests.unit.deploy.model.test_upgrade import LAST, deployed_with
from tests.unit.deploy.model.world import Disk, World, code_of, kept_copy

JARGON = re.compile(r"(?i)\b(raft|term|voters?|votes?|lease|leader|txid|position|NODE\b(?!-))")


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def follow_advice(owner: Owner, world: World) -> list[str]:
    """Do what one status says first for each problem. Return these steps, after which the site must be healthy."""
    code, output = owner.run(world, "status")
    assert code == 1
    assert not JARGON.search(output.replace("No node is running", "")), output
    steps = []
    for fix in re.findall(r"Fix \(.*?\): (.*)", output):
        if off := re.match(r"Turn (\w+) on", fix):
            world.power_on(off[1])
            steps.append(off[0])
        elif command := re.search(r"`litefs_deploy (.*?)`", fix):
            owner.run(world, command[1])
            steps.append(command[1])
    assert owner.run(world, "status")[1].endswith("\nHealthy.")
    assert not world.wrongs
    return steps


def missing(owner: Owner, world: World, name: str, *commands: str) -> World:
    world.cut_power(name)
    for command in commands:
        owner.run(world, command)
    world.power_on(name)
    return world


def report(monkeypatch: pytest.MonkeyPatch, change: Callable[[World, dict[str, Any]], None]) -> None:
    """Let `change` edit the status of the nodes."""
    read = World.status

    def changed(world: World, name: str) -> dict[str, Any]:
        if found := read(world, name):
            change(world, found)
        return found

    monkeypatch.setattr(World, "status", changed)


def with_manifest(monkeypatch: pytest.MonkeyPatch, **fields: Any) -> None:
    read = Machine.read_release
    monkeypatch.setattr(Machine, "read_release", lambda machine, id: replace(read(machine, id), **fields))


def test_a_healthy_site(owner: Owner, monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    settings.TIME_ZONE = "UTC"
    assert "runs release A12 of an unknown date." in owner.run(World(2), "status")[1]
    with_manifest(monkeypatch, packed_at=86400, commit="0123456789", has_backup=True, has_alerts=True)
    assert owner.run(World(2), "status")[1].splitlines() == [
        "https://site.test/ runs release A12 of 1970-01-02 00:00:00 UTC (commit 0123456).",
        "Before that, it ran release Z12 of 1970-01-02 00:00:00 UTC (commit 0123456).",
        "",
        "web1 (10.0.0.1) serves pages, and saves all writes (primary).",
        "web2 (10.0.0.2) serves pages, and keeps a copy of the data.",
        "witness3 (10.0.0.3) only helps to choose the primary (witness).",
        "",
        "Healthy.",
    ]


@pytest.mark.parametrize("command", ["status", "N", "rollback", "restart web2"])
def test_what_a_site_lacks_is_named_each_time(owner: Owner, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    with_manifest(monkeypatch, has_backup=False, has_alerts=False, missing_workers=["python manage.py run_huey"])
    code, output = owner.run(World(3), command)
    assert code == 0
    assert [text in output for text in ("no backup", "no alerts", '"python manage.py run_huey"')] == [True] * 3
    assert output.endswith("\nHealthy, except for the tasks that no worker runs.")


def test_the_newest_daily_copy(owner: Owner, monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    settings.TIME_ZONE = "UTC"
    with_manifest(monkeypatch, has_backup=False)
    world = World(3)
    world.disks["web1"].copies.add(kept_copy(BEFORE_MIGRATION, 3).as_json())
    assert "No machine has a daily copy yet." in owner.run(world, "status")[1]
    for name, second in {"web2": 2, "web3": 1}.items():
        world.disks[name].copies.add(kept_copy(DAILY, second).as_json())
    line = "The newest daily copy is from 1970-01-01 00:00:02 UTC, 1\xa0byte, without shared files, on web2."
    assert line in owner.run(world, "status")[1]


def test_no_reboot_is_advised_to_a_site_that_is_too_old(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    read = World.facts
    monkeypatch.setattr(World, "facts", lambda world, name: f"{read(world, name)}\nneeds_reboot=yes")
    world = deployed_with(LAST)
    assert "upgrade-os" not in owner.run(world, "status")[1]
    assert "upgrade-os" in owner.run(world, "N")[1]


@pytest.mark.parametrize(
    ("fact", "text"), [("needs_reboot", "a reboot of web2."), ("failed_update", "failed on web2.")]
)
def test_updates_that_wait(owner: Owner, monkeypatch: pytest.MonkeyPatch, fact: str, text: str) -> None:
    read = World.facts

    def facts(world: World, name: str) -> str:
        waits = name == "web2" and not world.disks[name].is_updated
        return f"{read(world, name)}\n{fact}={'yes' if waits else ''}"

    monkeypatch.setattr(World, "facts", facts)
    world = World(3)
    assert owner.run(world, "status")[1].endswith(f"{text} Run `litefs_deploy upgrade-os`.\nHealthy.")
    assert "Warning" not in owner.run(world, "upgrade-os")[1]


def test_a_wrong_record_fails_the_status_but_no_deploy(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "visit_site", lambda *_, **options: health.Report([], [], ["Remove it."]))
    code, output = owner.run(World(3), "status")
    assert (code, output.splitlines()[-2:]) == (1, ["Not healthy:", "- Remove it."])
    code, output = owner.run(World(3), "N")
    assert (code, output.splitlines()[-1]) == (0, "Healthy, except for the DNS records.")


@pytest.mark.parametrize(("count", "name"), [(3, "web1"), (2, "witness3")])
@pytest.mark.parametrize("commands", [["N"], ["B"], ["B", "C"], ["rollback"], [RESTORE]])
def test_a_machine_that_has_missed_commands(owner: Owner, count: int, name: str, commands: list[str]) -> None:
    world = missing(owner, World(count), name, *commands)
    deployed = world.disks["web2"].current, list(world.applied)
    assert follow_advice(owner, world) == [f"restart {name}"]
    assert (world.disks["web2"].current, world.applied) == deployed
    assert len({(disk.current, disk.started, disk.previous, disk.generation) for disk in world.disks.values()}) == 1


def test_a_machine_that_has_missed_a_replacement(owner: Owner) -> None:
    world = World(5)
    world.cut_power("web1")
    world.disks["web2"].retired = "web9,10.0.0.9,1"
    world.power_on("web1")
    assert "restart web1" in follow_advice(owner, world)


def test_a_postponed_restart(owner: Owner) -> None:
    world = prepare(owner, 3, "N")
    world.disks["web2"].started = "A123"
    assert "Run `litefs_deploy restart web2`.\nHealthy." in owner.run(world, "status")[1]
    assert "Warning" not in owner.run(world, "restart web2")[1]


@pytest.mark.slow
def test_an_interrupted_restart_of_an_outdated_machine(owner: Owner) -> None:
    for where, world, _ in interrupted(owner, missing(owner, World(3), "web1", "B"), "restart web1", [VANISHES]):
        if owner.run(world, "status")[0]:
            follow_advice(owner, world)
        disk = world.disks["web1"]
        assert {code_of(id) for id in (disk.current, disk.configured, disk.public)} == {"B"}, where


def test_a_locked_out_machine_does_not_get_the_secret(owner: Owner) -> None:
    world = missing(owner, World(3), "web1", "N", "change-cluster-secret")
    assert "After a reinstallation, run `litefs_deploy replace web1`." in owner.run(world, "status")[1]
    assert (owner.run(world, "restart web1")[0], world.log) == (1, [])
    reinstall(world, "web1").disks["web1"].secret = world.disks["web2"].secret  # the model has only enrolled machines
    assert follow_advice(owner, world) == ["replace web1"]


@pytest.mark.parametrize(
    ("count", "names"), [(1, ["web1"]), (2, ["witness3"]), (3, ["web1", "web2"]), (3, ["web1", "web2", "web3"])]
)
def test_stopped_machines(owner: Owner, count: int, names: list[str]) -> None:
    world = prepare(owner, count, *(f"stop {name}" for name in names))
    assert follow_advice(owner, world) == [f"restart {name}" for name in names]


@pytest.mark.parametrize(("names", "if_lost"), [(["web1"], "replace web1"), (["web1", "web2"], "abandon-lost")])
def test_dead_machines(owner: Owner, names: list[str], if_lost: str) -> None:
    world = World(3)
    for name in names:
        world.cut_power(name)
    output = owner.run(world, "status")[1]
    assert set(re.findall("`litefs_deploy (.*?)`", output)) == {if_lost}
    assert output.count("\n- ") == len(names)
    assert follow_advice(owner, world) == [f"Turn {name} on" for name in names]


@pytest.mark.parametrize(("names", "step"), [(["web1"], "replace web1"), (["web1", "web2"], "abandon-lost")])
def test_new_machines(owner: Owner, names: list[str], step: str) -> None:
    output = owner.run(reinstall(World(3), *names), "status")[1]
    assert set(re.findall("`litefs_deploy (.*?)`", output)) == {step}


def test_a_stopped_machine_of_a_site_that_is_too_old(owner: Owner) -> None:
    world = deployed_with(LAST)
    world.disks["web2"].started = ""
    assert owner.run(world, "status")[1].endswith("Fix (node-down): Run `litefs_deploy`.")
    assert owner.run(world, "N")[1].endswith("Healthy.")


def test_only_litefs_hangs(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    hanging = ["web2"]
    restart = World.restart

    def hang(world: World, found: dict[str, Any]) -> None:
        for name in hanging:
            found["nodes"][1] = {"name": name, "answers": False}
            found["problems"] = [asdict(Rule.NODE_DOWN.problem("http://web2/info did not answer.", name))]

    def recover(world: World, disk: Disk) -> None:
        hanging.clear()
        restart(world, disk)

    report(monkeypatch, hang)
    monkeypatch.setattr(World, "restart", recover)
    monkeypatch.setattr(health, "visit_site", visit := Mock(return_value=health.Report([], [])))
    assert "lost for good" not in owner.run(World(3), "status")[1]
    assert [machine.name for machine in visit.call_args.kwargs["hanging"]] == ["web2"]
    assert follow_advice(owner, World(3)) == ["restart web2"]


@pytest.mark.parametrize("rule", [Rule.NO_MAJORITY, Rule.VOTER_UNREACHABLE, Rule.LEASE_UNKNOWN, Rule.NOT_MEMBER])
def test_problems_of_raft_are_translated(owner: Owner, monkeypatch: pytest.MonkeyPatch, rule: Rule) -> None:
    report(monkeypatch, lambda world, found: found["problems"].append(asdict(rule.problem("Raft's term", "web2"))))
    output = owner.run(World(3), "status")[1]
    assert f"Fix ({rule.id})" in output
    assert not JARGON.search(output.replace(rule.id, ""))


def test_the_advice_of_a_node_keeps_the_deployment(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LITEFS_DEPLOYED", "1")
    report(monkeypatch, lambda world, found: found["problems"].append(asdict(Rule.SERVER_DOWN.problem("", "web2"))))
    output = owner.run(World(3), "status --deployment staging")[1]
    assert output.endswith("manage.py litefs_deploy --deployment=staging restart web2")


@pytest.mark.parametrize("state", ["running", "stopped", "off"])
def test_ssh_is_awaited_only_if_the_machine_may_be_alive(
    owner: Owner, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    world, ended = World(3), threading.Event()
    is_alive = state != "off"
    if state == "stopped":
        owner.run(world, "stop web1")
    elif state == "off":
        world.cut_power("web1")
    read = Machine.read_facts

    def read_slowly(machine: Machine) -> None:
        if machine.name == "web1" and ended.wait(0.3 if is_alive else None):
            return  # the test has ended, so the call would reach the real ssh
        read(machine)

    monkeypatch.setattr(Machine, "read_facts", read_slowly)
    for name, value in {"run_in_thread": run_in_thread, "wait": futures.wait, "time": time}.items():
        monkeypatch.setattr(status, name, value)
    monkeypatch.setattr(status, "_SHORT_WAIT", 0.05)
    try:
        code, output = owner.run(world, "status")
    finally:
        ended.set()
    assert (code, "answers neither this computer nor" in output) == (int(state != "running"), not is_alive)


def test_the_last_failure_of_a_node(owner: Owner, monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    settings.TIME_ZONE = "UTC"
    asked = []
    answer = World.answer

    def answer_with_failure(world: World, name: str, function: str, words: tuple[str, ...]) -> str | bytes:
        if words[-1:] != (str(here.LAST_FAILURE),):
            return answer(world, name, function, words)
        asked.append(name)
        return "86400\nThe restore failed."

    monkeypatch.setattr(World, "answer", answer_with_failure)
    world = World(3)
    assert owner.run(world, "status")[0] == 0
    assert asked == []
    # LiteFS answers for a moment in each attempt, but no server starts.
    server = World.server
    monkeypatch.setattr(World, "server", lambda world, name: "" if name == "web1" else server(world, name))
    missing = asdict(Rule.NO_DATABASE.problem("db.sqlite3 does not exist yet."))
    report(monkeypatch, lambda world, found: found["problems"].append(missing))
    code, output = owner.run(world, "status")
    assert code == 1
    assert "does not exist yet" not in output
    assert "- The site has failed on web1 at 1970-01-02 00:00:00 UTC:\n    The restore failed.\n  Fix" in output
