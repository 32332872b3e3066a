"""Signals for each change of state. With real nodes: tests/faults/test_signals.py."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.dispatch import Signal

from litefs_django import node, signals
from litefs_django.conf.parse import parse_settings
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.status.results import NodeStatus
from litefs_django.ipc.node_file import NodeFileWriter
from litefs_django.monitoring import signal_sender
from litefs_django.monitoring.signal_sender import LastSignals, node_problems, send_changes

NAMES = {each: name for name, each in vars(signals).items() if isinstance(each, Signal)}
PRIMARY = NodeStatus(name="a", role="primary", primary="a")
REPLICA = NodeStatus(name="a", role="replica", primary="b")
PROBLEM = Problem("a: the disk is full.")


@pytest.fixture
def received() -> Iterator[list[str]]:
    names: list[str] = []

    def receive(signal: Signal, **kwargs: Any) -> None:
        names.append(NAMES[signal])

    for each in NAMES:
        each.connect(receive)
    yield names
    for each in NAMES:
        each.disconnect(receive)


@pytest.mark.parametrize(
    ("sent", "status", "expected"),
    [
        (None, PRIMARY, ["became_primary", "primary_changed"]),
        (None, REPLICA, ["became_replica", "primary_changed"]),
        ("a", REPLICA, ["became_replica", "primary_changed"]),
        ("b", PRIMARY, ["became_primary", "primary_changed"]),
        ("c", REPLICA, ["primary_changed"]),
        ("b", REPLICA, []),
        # A primary whose LiteFS restarts, or a replica whose primary has failed.
        ("a", NodeStatus(name="a", error="LiteFS does not respond."), []),
        ("b", NodeStatus(name="a", role="replica"), []),
    ],
)
def test_change_of_primary(received: list[str], sent: str | None, status: NodeStatus, expected: list[str]) -> None:
    state = send_changes(LastSignals(sent, is_healthy=True), status, (), 0)
    assert received == expected
    assert state.primary == (status.primary or sent)


@pytest.mark.parametrize(
    ("was_healthy", "problems", "unhealthy_for", "is_healthy"),
    [
        (None, (), 0, True),
        (None, (PROBLEM,), 1, None),
        (None, (PROBLEM,), 60, False),
        (True, (PROBLEM,), 1, True),
        (True, (PROBLEM,), 60, False),
        (False, (PROBLEM,), 1, False),
        (False, (), 0, True),
    ],
)
def test_change_of_health(
    received: list[str],
    was_healthy: bool | None,
    problems: tuple[Problem, ...],
    unhealthy_for: float,
    is_healthy: bool | None,
) -> None:
    """A short problem changes nothing."""
    assert send_changes(LastSignals("a", was_healthy), PRIMARY, problems, unhealthy_for).is_healthy is is_healthy
    assert received == (["health_changed"] if is_healthy is not was_healthy else [])


def test_state_file(tmp_path: Path) -> None:
    path = tmp_path / "signals"
    path.touch()
    assert LastSignals.read(path) == LastSignals()
    LastSignals("a", is_healthy=False).write(path)
    assert LastSignals.read(path) == LastSignals("a", is_healthy=False)


def test_the_thread_survives_an_error(
    tmp_path: Path, configure: Callable[..., None], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [KeyboardInterrupt(), ZeroDivisionError("a bug")]  # the second one ends this test

    def watch(*args: object) -> None:
        raise errors.pop()

    configure({"RUN_PATH": str(tmp_path)})
    monkeypatch.setattr(signal_sender, "_watch", watch)
    monkeypatch.setattr(signal_sender, "_RETRY_INTERVAL", 0)
    monkeypatch.setattr(signal_sender, "_is_running", False)
    with pytest.raises(KeyboardInterrupt):
        signal_sender._run()
    assert "ZeroDivisionError: a bug" in caplog.text


@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_sender_stops_once_its_locked_file_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_created_again: bool
) -> None:
    """Another process can then lock a new file, and sends the signals."""
    path = tmp_path / "signals"
    pauses = []

    def sleep(seconds: float) -> None:
        pauses.append(seconds)
        assert len(pauses) <= 2, "it still sends"
        if len(pauses) == 2:
            path.unlink()
            if is_created_again:
                path.touch()

    monkeypatch.setattr(node, "status", lambda: PRIMARY)
    monkeypatch.setattr(signal_sender, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=sleep))
    with path.open("w"):
        signal_sender._watch(parse_settings({"RUN_PATH": tmp_path}, {}), path)
    assert len(pauses) == 2


WITH_SPACE = NodeStatus(name="b", role="replica", primary="a", lag=0.5, free_space=1 << 30)


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (WITH_SPACE, []),
        (replace(WITH_SPACE, role="primary", primary="b", lag=0.0), []),
        (replace(WITH_SPACE, primary=None), [(Rule.REPLICA_BEHIND, "primary")]),
        (replace(WITH_SPACE, lag=10.1), [(Rule.REPLICA_BEHIND, "10.1 s")]),
        (replace(WITH_SPACE, free_space=0), [(Rule.DISK_FULL, "b: the disk is full.")]),
        (NodeStatus(name="b", error="LiteFS does not respond."), [(Rule.NODE_DOWN, "b: LiteFS does not respond.")]),
    ],
)
def test_problems_of_this_node(tmp_path: Path, status: NodeStatus, expected: list[tuple[Rule, str]]) -> None:
    settings = parse_settings({"RUN_PATH": tmp_path}, {})
    node_file = NodeFileWriter(tmp_path)
    for problem, (rule, detail) in zip(node_problems(settings, status), expected, strict=True):
        assert (problem.rule, problem.node) == (rule, "b")
        assert detail in problem.message
    node_file.close()
    first = next(node_problems(settings, status))
    assert (first.rule, first.node) == (Rule.SUPERVISOR_DOWN, "b")
