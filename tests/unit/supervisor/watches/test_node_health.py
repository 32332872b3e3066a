"""The facts for a restart of LiteFS. On real nodes: faults/test_broken_node.py and cluster/run/test_failures.py."""

import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers.peers import Peers
from litefs_django.cluster.standby.received_file import ReceivedFileWriter, State
from litefs_django.supervisor.watches import node_health
from litefs_django.supervisor.watches.node_health import NodeHealth
from tests.support.local_server import LocalServer
from tests.support.machine import free_ports, unresponsive_url


def make_health(path: Path, url: str, litefs: Mock, received: ReceivedFileWriter | None = None) -> NodeHealth:
    config = Mock(others=["b"], databases=[], applications={}, data_path=path, peers=Peers(dict.fromkeys("ab", url)))
    config.name = "a"
    return NodeHealth(config, litefs, Mock(), received or ReceivedFileWriter(path), Mock())


@pytest.mark.parametrize(
    ("grant", "state", "expected"),
    [(1, State.WAITING, True), (1, State.ALONE, False), (1, State.REFUSING, False), (0, State.WAITING, False)],
)
def test_has_successor_while_no_node_answers(tmp_path: Path, grant: int, state: State, expected: bool) -> None:
    received = ReceivedFileWriter(tmp_path)
    received.begin(grant)
    received.set_state(state)
    (port,) = free_ports(1)
    assert make_health(tmp_path, f"http://127.0.0.1:{port}", Mock(), received).has_successor() is expected


def is_deadlocked(path: Path, url: str, *blocked_for: float | None) -> bool:
    """`blocked_for` are the seconds for which the mount has been blocked, before and after the request to the API."""
    now = time.monotonic()
    times = (None if seconds is None else now - seconds for seconds in blocked_for)
    health = make_health(path, url, Mock(blocked_since=times.__next__))
    health._api._loop = Mock()
    health.update()
    assert not health.deadlocked_for
    health._api.check()
    health.update()
    return bool(health.deadlocked_for)


@pytest.mark.parametrize(("afterwards", "expected"), [(60, True), (None, False), (0, False)])
def test_the_api_and_the_mount_are_blocked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, afterwards: float | None, expected: bool
) -> None:
    """The mount responds during the request if the whole machine was paused, or if LiteFS has been restarted."""
    monkeypatch.setattr(node_health, "_DEADLOCK_TIMEOUT", 0.1)
    with unresponsive_url() as url:
        assert is_deadlocked(tmp_path, url, 60, afterwards) is expected


def test_only_the_mount_is_blocked(tmp_path: Path) -> None:
    with LocalServer(BaseHTTPRequestHandler) as server:
        assert not is_deadlocked(tmp_path, server.url, 60, 60)


@pytest.mark.parametrize("blocked_for", [None, 0], ids=["not blocked", "not long enough"])
def test_only_the_api_is_blocked(tmp_path: Path, blocked_for: float | None) -> None:
    with unresponsive_url() as url:
        assert not is_deadlocked(tmp_path, url, blocked_for, blocked_for)
