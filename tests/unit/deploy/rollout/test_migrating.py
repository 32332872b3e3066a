"""What a deploy says and asks after the rehearsal. tests/system/deploy/test_busiest_day.py measures the estimates."""

import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.layout import SiteLayout
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.on_machine import rehearsal
from litefs_django.deploy.rollout import rollback, trying
from litefs_django.deploy.this_site import here

FOUND = {"names": ["a.0002"], "aliases": ["default"], "obstacles": [], "flaws": {}, "are_additions": False}
FIGURES = {"is_measured": True, "seconds": 1.0, "pause": 9.5, "lock": 1.0, "space": 1 << 30}


def rehearse(
    *,
    free: int = 2 << 30,
    has_reads: bool = False,
    state: str = "serving",
    keeps_serving: bool = False,
    **found: Any,
) -> Any:
    """Return whether requests are held, whether the user is asked, and the notes."""
    facts = Facts(current="a", server_state=state, server_release="a", has_reads=has_reads)
    machine, console = Mock(is_witness=False, facts=facts), Mock()
    machine.name, machine.ask.return_value, machine.task.return_value = "web1", str(free), FOUND | FIGURES | found
    console.insist = Console(Mock(), Mock(), is_interactive=False, verbosity=0).insist
    console.step.return_value = Mock(__enter__=Mock(), __exit__=Mock(return_value=False))
    cluster = Mock(running=[machine], each=lambda function, *more, **options: {machine: function(machine)})
    cluster.wait_for_primary.return_value = machine
    cluster.layout = SiteLayout()
    migrations = trying.rehearse(cluster, console, Mock(id="b"), keeps_serving=keeps_serving)
    return (
        migrations and migrations.needs_hold,
        console.confirm.called,
        "\n".join(it.args[0] for it in console.note.call_args_list),
    )


@pytest.mark.parametrize(
    ("options", "holds", "asks", "text"),
    [
        ({}, True, False, "Requests will wait for about 10 s. Only static files"),
        ({"has_reads": True}, True, False, "the views in READS are served"),
        ({"has_reads": True, "state": "failed"}, True, False, "Only static files"),
        ({"pause": 31}, True, True, "some requests may fail"),
        ({"pause": 61}, True, True, "some requests will fail"),
        ({"are_additions": True}, False, False, "The running release serves"),
        ({"are_additions": True, "lock": 8}, True, False, "Requests will wait"),
        ({"keeps_serving": True, "lock": 8}, False, True, "locks the database for about 8 s"),
        ({"is_measured": False, "untried": ["it runs git."]}, True, True, "a.0002 (not tried)\nWarning: it runs git."),
        ({"lost_rows": ["3 of 10 in a_item"]}, True, False, "Warning: the migrations delete rows: 3 of 10 in a_item."),
        ({"untried": ["the page / was not tried."]}, True, False, "Warning: the page / was not tried."),
    ],
)
def test_decisions(options: dict[str, Any], holds: bool, asks: bool, text: str) -> None:
    *decisions, notes = rehearse(**options)
    assert decisions == [holds, asks]
    assert text in notes


@pytest.mark.parametrize(
    ("options", "advises"),
    [({}, False), ({"pause": 20}, True), ({"is_measured": False}, True), ({"pause": 20, "has_reads": True}, False)],
)
def test_a_long_hold_names_the_setting(options: dict[str, Any], advises: bool) -> None:
    assert ('LITEFS["READS"]' in rehearse(**options)[2]) == advises


def test_a_hold_without_a_reader_is_shorter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(here, "RUN", tmp_path)
    monkeypatch.setattr(here, "CURRENT", tmp_path / "a")
    without_reader = rehearsal._restart_seconds(1, is_preloaded=False)
    here.reads_marker(here.CURRENT).touch()
    assert without_reader < rehearsal._restart_seconds(1, is_preloaded=False)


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
