"""The effect of each subcommand that nothing interrupts. test_interruptions.py compares its outcomes with these."""

import io
import json
from pathlib import Path
from typing import Any

import pytest

from litefs_django.deploy.layout import RESULT
from litefs_django.deploy.machines.machine import Machine
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_advice import reinstall
from tests.unit.deploy.model.test_interruptions import RESTORE, lose_the_majority, prepare
from tests.unit.deploy.model.world import World, code_of


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


@pytest.fixture
def programs(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """The machine and the arguments of each management command that gets the owner's terminal. Each exits with 3."""
    started = []

    def run(machine: Machine, *remote: str, output: object) -> int:
        assert remote[:3] == ("/srv/litefs-site/current/run", "python", "manage.py")
        started.append((machine.name, *remote[3:]))
        return 3

    monkeypatch.setattr("sys.stdin", io.StringIO())
    monkeypatch.setattr(Machine, "run", run)
    return started


def serving(world: World) -> dict[str, str]:
    """Return the version of the code that each serving machine runs."""
    return {name: code_of(disk.current) for name, disk in world.disks.items() if world.server(name) == "serving"}


def machines_at(world: World, step: str) -> list[str]:
    """Return the machines on which the last command has taken this step, in their order."""
    return [name for name, _, taken in (line.partition(" ") for line in world.log) if taken == step]


def test_a_deploy_migrates_and_a_rollback_unapplies(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    assert (serving(world), world.applied) == (dict.fromkeys(world.names, "B"), ["credit"])
    assert owner.run(world, "rollback")[0] == 0
    assert (serving(world), world.applied, world.wrongs) == (dict.fromkeys(world.names, "A"), [], set())


def test_no_server_can_start_while_a_rollback_unapplies(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    """A hold is not enough, because a reboot ends it."""

    def reboot_and_write(name: str, step: str) -> None:
        write(name, step)
        world.cut_power("web3")
        world.power_on("web3")
        servers.append(world.server("web3"))

    world = prepare(owner, 3, "B")
    servers: list[str] = []
    write = world.write
    monkeypatch.setattr(world, "write", reboot_and_write)
    owner.run(world, "rollback")
    assert servers == ["held"]


def test_a_dry_run_deploys_nothing(owner: Owner) -> None:
    world = World(3)
    assert owner.run(world, "B --dry-run")[0] == 0
    assert world.outcome(world.names) == World(3).outcome(world.names)


def test_a_restore_returns_to_the_release_of_its_data(owner: Owner) -> None:
    world = prepare(owner, 3, "B", RESTORE)
    assert (world.restored, world.applied, world.wrongs) == ({"first", "second"}, [], set())
    assert serving(world) == dict.fromkeys(world.names, "A")


def test_the_status_fails_while_a_machine_is_down(owner: Owner) -> None:
    world = World(3)
    assert owner.run(world, "status")[0] == 0
    world.cut_power("web2")
    assert owner.run(world, "status")[0] == 1


def test_only_a_verbose_status_has_the_tables_of_the_nodes(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    def tables(name: str, function: str, words: tuple[str, ...]) -> str | bytes:
        return "NODE TERM\n\nThe verdict." if "litefs_status" in words else answer(name, function, words)

    world = World(3)
    answer = world.answer
    monkeypatch.setattr(world, "answer", tables)
    assert "NODE TERM" not in owner.run(world, "status")[1]
    owner.verbosity = 2
    output = owner.run(world, "status")[1]
    assert "NODE TERM" in output
    assert "The verdict." not in output


def test_the_logs_of_all_machines_are_merged(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    def journal(name: str, function: str, words: tuple[str, ...]) -> str | bytes:
        if function != "journalctl":
            return answer(name, function, words)
        seconds = (int(name[-1]) + 3, int(name[-1]))  # the newest line comes first
        return "\n".join(json.dumps({"MESSAGE": f"line{it}", "__REALTIME_TIMESTAMP": it * 10**6}) for it in seconds)

    def lines(command: str) -> list[str]:
        return [line.split()[-1] for line in owner.run(world, command)[1].splitlines()]

    world = World(3)
    answer = world.answer
    monkeypatch.setattr(world, "answer", journal)
    monkeypatch.setattr("sys.stdout", io.StringIO())  # in a terminal, the command would wait for further lines
    assert lines("logs") == [f"line{second}" for second in range(1, 7)]
    assert lines("logs web2") == ["line2", "line5"]


def test_manage_runs_on_the_primary_and_returns_the_exit_code(owner: Owner, programs: list[tuple[str, ...]]) -> None:
    world = World(3)
    world.primary = "web2"
    assert owner.run(world, "manage clearsessions -v 2")[0] == 3
    owner.run(world, "manage --node web3 check")
    assert programs == [("web2", "clearsessions", "-v", "2"), ("web3", "check")]


def test_files_are_restored_from_the_named_moment(owner: Owner, programs: list[tuple[str, ...]]) -> None:
    assert owner.run(World(3), "restore-files media/a media/b --at 17:59")[0] == 3
    assert programs == [("web1", "litefs_files", "restore", "--at=17:59", "--", "media/a", "media/b")]


def test_a_download_copies_the_data_of_the_primary(owner: Owner) -> None:
    world = World(3)
    world.primary = "web2"
    assert owner.run(world, "download")[0] == 0
    assert machines_at(world, "--task=copy_all") == ["web2"]


def test_a_download_refuses_a_directory_that_exists(owner: Owner, tmp_path: Path) -> None:
    (tmp_path / "0").mkdir()  # the owner numbers the directories
    world = World(3)
    assert (owner.run(world, "download")[0], world.log) == (1, [])


def test_requests_wait_while_a_database_shrinks(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    def note(name: str, release: str, command: list[str], data: Any) -> str:
        if "litefs_shrink" in command:
            shrunk.append((name, command[-1], serving(world)))
        return run(name, release, command, data)

    world = World(3)
    shrunk: list[object] = []
    run = world.run
    monkeypatch.setattr(world, "run", note)
    assert owner.run(world, "shrink")[0] == 0
    assert shrunk == [("web1", "default", {})]
    assert list(serving(world)) == list(world.names)


def test_the_secret_key_is_that_of_the_newest_release(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    def keys(name: str, function: str, words: tuple[str, ...]) -> str | bytes:
        if function == "run":
            return RESULT + json.dumps([f"key of {code_of(words[0])}", "a fallback"])
        return answer(name, function, words)

    world = World(3)
    world.cut_power("web1")
    owner.run(world, "N")
    world.power_on("web1")
    answer = world.answer
    monkeypatch.setattr(world, "answer", keys)
    assert owner.run(world, "secret-key") == (0, "key of N")


def test_a_node_stays_stopped_until_its_restart(owner: Owner) -> None:
    world = prepare(owner, 3, "stop web1")
    assert (list(serving(world)), world.primary) == (["web2", "web3"], "web2")
    assert owner.run(world, "restart web1")[0] == 0
    assert list(serving(world)) == list(world.names)


def test_a_restart_gives_an_outdated_machine_the_release_of_the_others(owner: Owner) -> None:
    world = World(3)
    world.cut_power("web3")
    owner.run(world, "N")
    world.power_on("web3")
    assert owner.run(world, "restart web3")[0] == 0
    assert serving(world) == dict.fromkeys(world.names, "N")


def test_a_resync_moves_only_the_data_of_a_stopped_node(owner: Owner) -> None:
    world = prepare(owner, 3, "resync web1")
    steps = [line for line in world.log if line.split()[1] in ("stop", "move_data", "restart")]
    assert steps == ["web1 stop", "web1 move_data", "web1 restart"]
    assert (list(serving(world)), world.wrongs) == (list(world.names), set())


def test_a_new_machine_gets_the_deployed_release(owner: Owner) -> None:
    world = reinstall(prepare(owner, 3, "N"), "web1")
    assert owner.run(world, "replace web1")[0] == 0
    assert serving(world) == dict.fromkeys(world.names, "N")


def test_a_removed_primary_neither_votes_nor_runs(owner: Owner) -> None:
    world = prepare(owner, 4, "remove web1")
    assert list(serving(world)) == sorted(world.members) == list(world.checkout) == ["web2", "web3", "web4"]
    assert not world.runs("web1")


def test_no_removal_leaves_two_machines(owner: Owner) -> None:
    world = World(3)
    assert (owner.run(world, "remove web3")[0], world.log, world.checkout) == (1, [], world.names)


def test_each_machine_reboots_once_and_the_primary_last(owner: Owner) -> None:
    world = prepare(owner, 3, "upgrade-os")
    assert machines_at(world, "upgrade") == machines_at(world, "restart_machine") == ["web2", "web3", "web1"]
    assert owner.run(world, "upgrade-os")[0] == 0
    assert [disk.boot for disk in world.disks.values()] == [1, 1, 1]


def test_a_new_secret_locks_out_the_machine_that_was_down(owner: Owner) -> None:
    world = World(3)
    world.cut_power("web3")
    owner.run(world, "change-cluster-secret")
    world.power_on("web3")
    assert world.peers(world.primary) == ["web1", "web2"]


def test_the_survivor_becomes_a_cluster_of_its_own(owner: Owner) -> None:
    world = lose_the_majority(World(3))
    assert owner.run(world, "abandon-lost")[0] == 0
    assert (world.primary, world.members, world.checkout) == ("web3", {"web3"}, ("web3",))
