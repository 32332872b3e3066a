"""Requests for a switchover at moments that a real LiteFS cannot be held in: between primaries, or in a handoff."""

from contextlib import ExitStack
from itertools import chain, repeat
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from litefs_django.ipc import unfinished_requests, unfinished_tasks
from litefs_django.ipc.unfinished_requests import Kind
from litefs_django.supervisor.primary_change import coordinator, view_wait
from litefs_django.supervisor.primary_change.decision import Defect
from litefs_django.system.errors import SupervisorError
from tests.support.messages import NO_PRIMARY


def promote(*followed: str | None) -> str:
    """Promote web3, whose LiteFS names these primaries in turn, and then none."""
    survey = Mock()
    survey.config.name, survey.config.peers.urls = "web3", {"web1": "", "web3": ""}
    answers = (Mock(is_primary=False, primary=name) for name in chain(followed, repeat(None)))
    survey.config.peers.client().info.side_effect = answers
    switchovers = coordinator.SwitchoverCoordinator(survey, Mock(), Mock())
    return switchovers.promote("web3", print, is_forwarded=False, is_automatic=False, catch_up=1)


def test_right_after_a_change_of_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator, "_FOLLOW_TIMEOUT", 60)
    monkeypatch.setattr(coordinator, "ask_primary", lambda peers, primary, *args, **kwargs: f"asked {primary}")
    assert promote(None, "web3", "web1") == "asked web1"


def test_without_a_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator, "_FOLLOW_TIMEOUT", 0.1)
    with pytest.raises(SupervisorError, match=NO_PRIMARY):
        promote()


@pytest.mark.parametrize("is_undecided", [False, True])
def test_commits_continue_only_if_litefs_cannot_hand_over(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_undecided: bool
) -> None:
    switchover = Mock(is_undecided=is_undecided)
    switchover.run.side_effect = SupervisorError("It failed.")
    monkeypatch.setattr(coordinator, "Switchover", Mock(return_value=switchover))
    node = Mock()
    node.config.on_primary = ()
    node.config.run_path = tmp_path
    unfinished_requests.create_file(tmp_path)
    node.litefs.lease_status.return_value = None
    with pytest.raises(SupervisorError, match="It failed"):
        coordinator.SwitchoverCoordinator(node, node.commit_locks, Mock()).switch_over("web2", print)
    kills = [call.litefs.kill()] if is_undecided else []
    assert node.mock_calls == [call.litefs.lease_status(), *kills, call.commit_locks.release()]


@pytest.mark.parametrize(
    ("defect", "writes", "pages"), [(None, 15, 10), (Defect.DISK_FULL, 2, 0), (Defect.SERVER_FAILS, 0, 0)]
)
def test_only_a_defect_interrupts_writes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, defect: Defect | None, writes: float, pages: float
) -> None:
    create = Mock(return_value=Mock(is_undecided=False))
    monkeypatch.setattr(coordinator, "Switchover", create)
    node = Mock()
    node.config.on_primary = ()
    node.config.run_path = tmp_path
    unfinished_requests.create_file(tmp_path)
    node.litefs.lease_status.return_value = None
    coordinator.SwitchoverCoordinator(node, node.commit_locks, Mock()).switch_over("web2", print, defect=defect)
    timeouts = create.call_args.args[3]
    assert (timeouts.writes, timeouts.pages, create.return_value.may_interrupt) == (writes, pages, bool(defect))


@pytest.mark.parametrize("kind", [Kind.TASK, Kind.JOB, Kind.WRITE])
@pytest.mark.parametrize("event", ["end", "timeout", "defect", "stop"])
def test_a_switchover_waits_for_work(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: Kind, event: str) -> None:
    switchover = Mock(is_undecided=False)
    monkeypatch.setattr(coordinator, "Switchover", Mock(return_value=switchover))
    monkeypatch.setattr(coordinator, "_RETRY_INTERVAL", 0)
    unfinished_requests.create_file(tmp_path)
    node = Mock(suspected=Defect.NONE)
    node.config.run_path = tmp_path
    node.config.command_timeout = 1
    node.litefs.lease_status.return_value = None
    node.own_defects.return_value = Defect.NONE
    commands = Mock()
    switchovers = coordinator.SwitchoverCoordinator(node, Mock(), commands)

    node.config.peers.client.return_value.info.return_value.is_primary = True
    starts_jobs = []
    switchover.run.side_effect = lambda: starts_jobs.append(switchovers.starts_jobs())

    def report(text: str) -> None:
        assert text.startswith("waiting for ")
        assert not commands.pause.called
        assert not switchover.run.called
        if event == "end":
            task.close()
        elif event == "defect":
            node.own_defects.return_value = Defect.DISK_FULL
        elif event == "stop":
            switchovers.is_stopping = True

    if event == "timeout":
        monkeypatch.setattr(unfinished_tasks, "TIMEOUT", 0.1)
        monkeypatch.setattr(view_wait, "SLOW", 0)
    with ExitStack() as task:
        task.enter_context(unfinished_tasks.counted_as(kind, tmp_path))
        if event in ("end", "defect"):
            switchovers.switch_over("web2", report)
        else:
            with pytest.raises(SupervisorError, match="is still the primary"):
                switchovers.switch_over("web2", report)
    assert switchover.run.called == commands.pause.called == (event in ("end", "defect"))
    assert not any(starts_jobs)
    assert switchovers.starts_jobs() == (event != "stop")
    with unfinished_tasks.counted_as(kind, tmp_path) as may_start:
        assert may_start
