"""The replacement of a machine, the undo of a restore, and the report after an interruption."""

import re
import signal
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from litefs_django.deploy.commands import dispatch
from litefs_django.deploy.common.intent import as_unfinished
from litefs_django.deploy.console import Console
from litefs_django.deploy.machines.machine import Machine
from litefs_django.health.rules import Rule
from litefs_django.management.commands import litefs_deploy
from tests.support.messages import ON_YOUR_COMPUTER
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import DIES, RESTORE, VANISHES, advice, interrupted, power_on, prepare
from tests.unit.deploy.model.world import Disk, World, code_of


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def reinstall(world: World, *names: str) -> World:
    for name in names:
        world.disks[name] = Disk("", "", set(), "", "", "", "", generation=0, published=0)
    world.settle()
    return world


@pytest.mark.slow
@pytest.mark.parametrize(("count", "name"), [(3, "web1"), (2, "witness3")])
def test_a_replacement_keeps_the_release_and_the_way_back(owner: Owner, count: int, name: str) -> None:
    start = prepare(owner, count, "B")
    releases = {(disk.current, disk.previous) for disk in start.disks.values()}
    for where, world, _ in interrupted(owner, reinstall(start, name), f"replace {name}", [VANISHES]):
        assert advice(owner, world) in (None, f"replace {name}"), where
        assert owner.run(world, f"replace {name}")[1].endswith("Healthy."), where
        assert {(disk.started, disk.previous) for disk in world.disks.values()} == releases, where
        assert owner.run(world, "rollback")[0] == 0, where
        assert (code_of(world.disks[name].current), world.wrongs) == ("A", set()), where


def test_a_deploy_for_a_new_machine_does_not_ship_what_was_rolled_back(owner: Owner) -> None:
    world = reinstall(prepare(owner, 3, "B", "rollback"), "web1")
    assert owner.run(world, "B")[1].endswith("run `litefs_deploy replace web1` instead.")
    assert world.log == []
    assert owner.run(world, "replace web1")[0] == 0
    assert (code_of(world.disks["web1"].current), world.applied) == ("A", [])


def test_a_deploy_still_replaces_a_machine(owner: Owner) -> None:
    code, output = owner.run(reinstall(World(3), "web1"), "N")
    assert code == 0
    assert "Warning: This deploy replaces web1" in output


def test_refused_replacements(owner: Owner) -> None:
    dead = World(3)
    dead.cut_power("web1")
    fewer = reinstall(World(4), "web1")
    fewer.checkout = fewer.names[:3]
    worlds = {
        "Give web1 the address of the new machine": dead,
        "Keep exactly these names": fewer,
        "abandon-lost": reinstall(World(3), "web1", "web2"),
        "starts from its backup": reinstall(World(1), "web1"),
        "another command is unfinished": reinstall(prepare(owner, 3, "G"), "web1"),
    }
    for text, world in worlds.items():
        code, output = owner.run(world, "replace web1")
        assert text in output
        assert (code, world.log) == (1, [])


def test_the_status_and_the_alert_say_how_to_replace(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(3)
    world.cut_power("web2")
    assert "`litefs_deploy replace web2`" in owner.run(world, "status")[1]
    assert "`litefs_deploy replace web2`" in owner.run(reinstall(world, "web2"), "status")[1]
    assert "litefs_deploy" not in Rule.NODE_DOWN.problem("", "web2").hint
    monkeypatch.setenv("LITEFS_DEPLOYED", "1")
    hint = Rule.NODE_DOWN.problem("", "web2").hint
    assert "`litefs_deploy replace web2`" in hint
    assert hint.endswith(f"{ON_YOUR_COMPUTER} manage.py litefs_deploy restart web2")


@pytest.mark.slow
def test_the_undo_is_after_the_last_write_and_before_the_first_import(owner: Owner) -> None:
    seconds = set()
    for where, world, _ in interrupted(owner, World(3), RESTORE, [VANISHES, DIES[0]]):
        power_on(world)
        if advice(owner, world) != RESTORE:
            continue
        last_write = 1
        if not world.restored and world.server(world.primary) == "serving":
            world.position = last_write = 7
        output = owner.run(world, f"{RESTORE} --deployment staging")[1]
        undo = f"manage.py litefs_deploy restore '1970-01-01 00:00:0{last_write}+00:00' --deployment=staging"
        assert re.findall("To undo .* run: (.*)", output) == [undo], where
        seconds.add(last_write)
    assert seconds == {1, 7}


def stop_at(step: str, owner: Owner, monkeypatch: pytest.MonkeyPatch, world: World, command: str) -> str:
    """Press Ctrl-C, which also ends this step and the locks. Return the output."""

    def point(name: str, reached: str) -> None:
        if reached == step:
            world.unlock()
            raise KeyboardInterrupt

    monkeypatch.setattr(world, "point", point)
    with pytest.raises(KeyboardInterrupt):
        owner.run(world, command)
    return "\n".join(owner._lines)


def test_ctrl_c_says_if_visitors_cannot_save(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "Visitors" not in stop_at("follow", owner, monkeypatch, World(3), RESTORE)
    output = stop_at("import second", owner, monkeypatch, World(3), RESTORE)
    assert "Visitors cannot save until you finish the command." in output
    assert f"manage.py litefs_deploy {RESTORE}\n" in output
    output = stop_at("restart", owner, monkeypatch, prepare(owner, 1, "stop web1"), "restart web1")
    assert "the site has no primary.\nTo start web1, run: manage.py litefs_deploy restart web1" in output


def test_a_lost_connection_says_that_visitors_may_not_save(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    change = Machine.change

    def disconnect(machine: Machine, *words: str, **options: Any) -> str:
        owner.world.cut_power(machine.name)
        return change(machine, *words, **options)

    monkeypatch.setattr(Machine, "change", disconnect)
    assert "Visitors may be unable to save" in owner.run(World(1), "shrink")[1]


def test_sigterm_interrupts(monkeypatch: pytest.MonkeyPatch) -> None:
    before = signal.getsignal(signal.SIGTERM)

    def terminate(*arguments: object) -> None:
        assert signal.getsignal(signal.SIGTERM) != before
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(dispatch, "choose_deployment", terminate)
    monkeypatch.setattr(litefs_deploy, "find_manage_py", Path)
    with pytest.raises(CommandError, match="Interrupted") as caught:
        call_command("litefs_deploy")
    assert caught.value.returncode == 143
    assert signal.getsignal(signal.SIGTERM) == before


def test_advised_commands_keep_the_deployment(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Console, "options", ["--deployment=staging"], raising=False)
    cases = [
        (World(3), "stop web2", "restart web2"),
        (World(1), "remove web1", "uninstall"),
        (World(3), "remove web3", "manage litefs_members --add NODE"),
        (reinstall(World(3), "web2"), "status", "replace web2"),
        (reinstall(World(3), "web2"), "N", "replace web2"),
        (reinstall(World(3), "web1", "web2"), "replace web1", "abandon-lost"),
    ]
    for world, command, advised in cases:
        arguments = f"--deployment=staging {advised}"
        assert f"litefs_deploy {arguments}" in owner.run(world, command)[1]
        options = vars(litefs_deploy.Command().create_parser("", "").parse_args(arguments.split()))
        assert (options["deployment"], options["subcommand"]) == ("staging", advised.split()[0])


RUN_THERE = "run on your computer:"


def test_an_alert_about_an_unfinished_command_asks_for_the_deployment() -> None:
    assert "add --deployment" in as_unfinished("rollback").hint
    known = as_unfinished("rollback", options=["--deployment=staging"]).hint
    assert known == f"To finish it, {RUN_THERE} manage.py litefs_deploy --deployment=staging rollback"


def test_the_command_that_finishes_an_operation_keeps_the_deployment(owner: Owner) -> None:
    world = World(3)
    world.disks["web1"].next_secret = "new"
    assert "litefs_deploy --deployment=staging change-" in owner.run(world, "status --deployment staging")[1]
    output = owner.run(prepare(owner, 3, "G"), "status --deployment staging")[1]
    assert f"{RUN_THERE} manage.py litefs_deploy --deployment=staging\n" in f"{output}\n"


def test_advice_names_a_deployment_that_the_settings_have_chosen() -> None:
    options = {"deployment": None, "settings": None}
    assert dispatch.choosing_options("staging", options) == ["--deployment=staging"]
    assert dispatch.choosing_options("production", options) == []
