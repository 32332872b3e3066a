"""What a deploy says and asks after the rehearsal. tests/system/deploy/test_large.py measures the estimates."""

from __future__ import annotations

import subprocess
import sys
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.rollout import rollback, trying

FOUND = {"names": ["a.0002"], "aliases": ["default"], "obstacles": [], "flaws": {}, "are_additions": False}
FIGURES = {"is_measured": True, "seconds": 1.0, "pause": 9.5, "lock": 1.0, "space": 1 << 30}


def rehearse(
    *,
    free: int = 2 << 30,
    has_reader: bool = True,
    keeps_serving: bool = False,
    **found: Any,
) -> Any:
    """Return whether writes are held, whether the user is asked, and the notes."""
    facts = Facts(current="a", server_state="serving" if has_reader else "failed", server_release="a")
    machine, console = Mock(is_witness=False, facts=facts), Mock()
    machine.name, machine.ask.return_value, machine.task.return_value = "web1", str(free), FOUND | FIGURES | found
    console.insist = Console(Mock(), Mock(), is_interactive=False, verbosity=0).insist
    console.step.return_value = Mock(__enter__=Mock(), __exit__=Mock(return_value=False))
    cluster = Mock(running=[machine], each=lambda function, *more, **options: {machine: function(machine)})
    cluster.wait_for_primary.return_value = machine
    migrations = trying.rehearse(cluster, console, Mock(), keeps_serving=keeps_serving)
    return (
        migrations and migrations.needs_hold,
        console.confirm.called,
        "\n".join(it.args[0] for it in console.note.call_args_list),
    )


@pytest.mark.parametrize(
    ("options", "holds", "asks", "text"),
    [
        ({}, True, False, "Writes will wait for about 10 s. Pages that only read are served"),
        ({"pause": 31}, True, True, "some writes may fail"),
        ({"pause": 61, "has_reader": False}, True, True, "some requests will fail"),
        ({"are_additions": True}, False, False, "The running release serves"),
        ({"are_additions": True, "lock": 8}, True, False, "Writes will wait"),
        ({"keeps_serving": True, "lock": 8}, False, True, "locks the database for about 8 s"),
        ({"is_measured": False, "untried": ["it runs git."]}, True, True, "a.0002 (not tried)\nWarning: it runs git."),
        ({"untried": ["the page / was not tried."]}, True, False, "Warning: the page / was not tried."),
    ],
)
def test_decisions(options: dict[str, Any], holds: bool, asks: bool, text: str) -> None:
    *decisions, notes = rehearse(**options)
    assert decisions == [holds, asks]
    assert text in notes


def test_lack_of_disk_space() -> None:
    with pytest.raises(DeployError, match=r"need 1.1\sGB of free disk space, but web1 has 1.0\sGB"):
        rehearse(free=1 << 30)


def test_a_lost_column_stops_the_deploy() -> None:
    with pytest.raises(DeployError, match=r"(?s)erase .*: a_item\.note\..*: a\.0002_note\..*makemigrations --merge"):
        rehearse(lost_columns=["a_item.note"], unknown=["a.0002_note"])


def test_the_release_that_unapplies_must_have_the_later_migrations() -> None:
    plans = {
        "good": {"names": ["a.0002"], "endangered": ["a.0003"]},
        "failed": {"names": ["a.0003", "a.0002"]},
    }
    primary = Mock(task=lambda id, *arguments, **options: plans[id])
    assert rollback.find_way_back(primary.task, ["failed", "good"], [], "old").source == "failed"
    with pytest.raises(
        DeployError, match=r"not possible: release good lacks a\.0003, .* or use `litefs_deploy restore`"
    ):
        rollback.find_way_back(primary.task, ["good"], [], "old")


@pytest.mark.slow
def test_the_start_of_the_site_includes_waiting() -> None:
    """A busy machine delays a process without giving it processor time."""
    code = "import time; time.sleep(1); from litefs_django.deploy.on_machine import rehearsal as it; "
    code += "print(it._age(), time.process_time())"
    age, working = map(float, subprocess.check_output([sys.executable, "-c", code]).split())
    assert working + 0.9 < age < 300
