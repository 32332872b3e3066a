"""The wait for a node that does not answer. Real sockets stand for its machine, and a fake for this node's Raft."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers.peers import NodeReport, Peers
from litefs_django.conf.parse import parse_settings
from litefs_django.health import facts
from litefs_django.health.supervisor_status import SupervisorStatus


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize(
    ("kernel", "is_connected", "is_asked"),
    [("is silent", False, False), ("is silent", True, True), ("accepts", False, True), ("refuses", False, True)],
)
def test_only_a_lost_and_silent_machine_is_skipped(
    kernel: str, is_connected: bool, is_asked: bool, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay = stack.enter_context(socket.socket())
    relay.bind(("127.0.0.1", 0))
    if kernel != "refuses":
        relay.listen(0)
    if kernel == "is silent":  # its queue is full
        stack.enter_context(socket.create_connection(relay.getsockname()))
    nodes = {"a": {"ADDRESS": "127.0.0.1"}, "b": {"ADDRESS": "127.0.0.1", "RELAY_PORT": relay.getsockname()[1]}}
    settings = parse_settings({"NODES": nodes, "NODE": "a", "SECRET": "s" * 50}, {})
    lease = Mock(members=["a", "b"], reachable=["a", "b"] if is_connected else ["a"])
    ask_status = Mock()
    monkeypatch.setattr(facts, "_OWN_STATUS_WAIT", 60)
    monkeypatch.setattr(facts, "_LOOKUP_TIMEOUT", 30)
    monkeypatch.setattr(facts, "_CONNECT_TIMEOUT", 0.1)
    monkeypatch.setattr(facts, "_read_own_status", lambda settings, timeout: SupervisorStatus(lease=lease))
    monkeypatch.setattr(facts, "ask_status", ask_status)
    monkeypatch.setattr(facts, "ask_all_nodes", lambda peers, names, timeout: [NodeReport(name=it) for it in names])
    monkeypatch.setattr(facts, "clock_offsets", lambda peers, names, timeout: {})
    found = facts.gather_facts(settings, 60, Peers({"a": "", "b": ""}))
    assert ask_status.called is is_asked
    assert found.unreachable == ([] if is_asked else ["b"])
    assert [(report.name, report.has_timed_out) for report in found.reports] == [("a", False), ("b", not is_asked)]
