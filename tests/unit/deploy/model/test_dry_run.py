"""The plan of --dry-run agrees with the run that follows it."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.deploy.commands import dry_run, replacing, shipping
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.errors import DeployError, Refusals, Unreachable
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.git import Commit
from litefs_django.deploy.rollout.steps import Choices
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import copy, prepare
from tests.unit.deploy.model.world import pack

RESTORE = "restore 2020-12-24T17:59"


@pytest.mark.slow
@pytest.mark.parametrize(("count", "web3"), [(1, ""), (2, ""), (3, ""), (3, "dead"), (3, "stopped")])
@pytest.mark.parametrize(
    ("before", "command"),
    [
        *(("", command) for command in ("A", "N", "B", "B --keep-serving", RESTORE)),
        *((before, "rollback") for before in "NBG"),
        ("B", RESTORE),
    ],
)
def test_plan(
    count: int, web3: str, before: str, command: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    owner = Owner(monkeypatch, tmp_path)
    stopping = ["stop web3"] if web3 == "stopped" else []
    world = prepare(owner, count, *before, *stopping)
    if web3 == "dead":
        world.cut_power("web3")
    world.settle()
    start = copy(world)
    code, plan = owner.run(world, f"{command} --dry-run")
    print(plan)
    assert (code, vars(world)) == (0, vars(start) | {"log": ["the last checks"]})
    owner.run(world, command)
    assert ("Requests: wait" in plan) == ("web1 hold_requests" in world.log)
    assert ("READS" in plan) == ("Requests: wait" in plan and start.has_reads("web1"))
    if command == RESTORE:
        assert "as of 2020-12-24 17:59:00 JST" in plan
    else:
        changed = sorted(set(start.applied) ^ set(world.applied))
        assert re.findall(r"Migrations.*: (.*)\.", plan) == [", ".join(changed) or "none"]
    chosen = plan.split("Release: ")[2 if before and command == RESTORE else 1]
    assert chosen.startswith(world.disks["web1"].current)
    restarted = [step.split()[0] for step in world.log if step.endswith(" restart")]
    assert re.findall(r"(?:web|witness)\d", chosen) == restarted


@pytest.mark.parametrize(
    ("error", "expected_code", "text"),
    [
        (Unreachable("web1 is unreachable"), 1, "web1 is unreachable"),
        (DeployError("On web1: ImportError"), 0, "no primary can report the applied migrations"),
    ],
)
def test_a_lost_connection_is_not_blamed_on_the_release(
    error: DeployError, expected_code: int, text: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    owner = Owner(monkeypatch, tmp_path)
    world = prepare(owner, 1)
    monkeypatch.setattr(Machine, "ask_task", Mock(side_effect=error))
    code, output = owner.run(world, "B --dry-run")
    assert code == expected_code
    assert text in output


def test_a_dry_run_checks_the_shared_directories(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    owner = Owner(monkeypatch, tmp_path)
    world = prepare(owner, 1)
    release = pack("N", world.names)
    check = owner._check

    def check_with_reports(*arguments: Any) -> object:
        clearance = check(*arguments)
        vars(clearance)["deployed_release"] = replace(release, shared={"reports": "reports"})
        return clearance

    monkeypatch.setattr(owner, "_check", check_with_reports)
    monkeypatch.setattr(shipping, "_pack", lambda *arguments: release)
    assert "does not use the shared directory reports" in owner.run(world, "N --dry-run")[1]
    release = replace(release, shared={"reports": "reports", "MEDIA_ROOT": "media"})
    assert "the deploy moves them into the shared directory" in owner.run(world, "N --dry-run")[1]


def test_a_dry_run_checks_the_data_of_a_first_deploy(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    clearance = Mock(is_first=False, refusals=Refusals(), without_unwritten_file=str)
    monkeypatch.setattr(shipping, "run_prechecks", Mock(return_value=clearance))
    clearance.checked.builder.find_commit.return_value = Commit()
    monkeypatch.setattr(replacing, "check_deploy", Mock())
    monkeypatch.setattr("litefs_django.deploy.commands.key_copy.needs_copy", Mock(return_value=False))
    deployment = Mock(project=tmp_path, fix=Fix(), cluster=Mock(newest=None, machines=[]))
    deployment.console = Mock(verbosity=1, is_interactive=False)
    monkeypatch.setattr(dry_run, "print_plan", lambda cluster, console, lines: console.note("\n".join(lines)))

    def plan(data: object, copy_data: bool | None) -> str:
        clearance.refusals = Refusals()
        clearance.checked.find_local_data.return_value = data
        shipping.plan(deployment, Choices(copy_data=copy_data))
        return str(deployment.console.note.call_args.args[0])

    with pytest.raises(DeployError, match="no database that contains data"):
        plan(None, copy_data=True)
    with pytest.raises(DeployError, match="would be copied as uploads"):
        plan(Mock(uploads=tmp_path), copy_data=None)
    assert "only if you agree" in plan(Mock(uploads=None), copy_data=None)
    assert "only if you agree" not in plan(Mock(uploads=None), copy_data=True)
    assert "does not copy" in plan(Mock(uploads=tmp_path), copy_data=False)
