"""Requests to the control socket, valid and invalid."""

import json
import os
import re
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest

from litefs_django import __version__
from litefs_django.cluster.peers.control import ask
from litefs_django.ipc import overload
from litefs_django.system.errors import SupervisorError
from tests.support.fixtures import MakeCluster
from tests.support.node import Node


@contextmanager
def connected(node: Node) -> Iterator[socket.socket]:
    with closing(socket.socket(socket.AF_UNIX)) as client:
        client.settimeout(20)
        client.connect(str(node.run_path / "control"))
        yield client


def answer_to(node: Node, request: bytes) -> dict[str, str]:
    with connected(node) as client:
        client.sendall(request)
        client.shutdown(socket.SHUT_WR)
        answer: dict[str, str] = json.loads(client.makefile("rb").read())
        return answer


@pytest.fixture
def static_pair(start_cluster: MakeCluster) -> list[Node]:
    return start_cluster(2, election="static", tables=False).nodes


@pytest.mark.slow
def test_status(static_pair: list[Node]) -> None:
    first, second = static_pair
    first.wait_for_line("this node is the primary")
    status = first.status()
    assert 0 < status.pop("uptime") < 60
    assert status.pop("free_space") > 0
    assert status.pop("seconds_without_primary") > 0  # before it was the primary
    events = [text for _, text in status.pop("events")]
    assert "application running, this node is the primary" in events
    assert not [text for text in events if text.startswith("waiting")]
    assert status.pop("time") == pytest.approx(time.time(), abs=60)
    expected = {
        "node": "node1",
        "serves": True,
        "synced": True,
        "role": "primary",
        "primary": "node1",
        "is_chosen": False,
        "hands_over_in": {},
        "generation": first.node_file.generation(),
        "synchronous_mode": "True",
        "refuses_writes": False,
        "positions": {},
        "written_at": None,
        "application": first.application_process().pid,
        "migrating": False,
        "orphans_lock": "",
        "problems": [],
        "damaged": False,
        "stopping": False,
        "restarts": 0,
        "primary_changes": 0,
        "version": __version__,
        "backup": {},
        "failing_servers": {},
        "overload": {"refused": 0, "seconds_by_view": {}, "hanging": {}},
        "unplanned_changes": [],
    }
    assert {key: status[key] for key in expected} == expected
    assert status["lease"]["members"] == ["node1"]
    replica = {"node": "node2", "role": "replica", "application": second.application_process().pid}
    assert (expected | replica | {"generation": second.node_file.generation()}).items() <= second.status().items()
    assert stat.S_IMODE((first.run_path / "control").stat().st_mode) == 0o600

    overload.record(first.run_path, 50, {"shop.search": 9.0}, {})
    (message,) = (each["message"] for each in first.report()["problems"] if each["id"] == "overloaded")
    assert "50 requests" in message
    assert "shop.search (100%)" in message


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (b"", "must be a JSON object"),
        (b"\n", "must be a JSON object"),
        (b"[]\n", "must be a JSON object"),
        (b"\xff\xfe\x00\n", "must be a JSON object"),
        pytest.param(b"{" * 60_000, "must be a JSON object", id="long"),
        (b'{"request": "status"}\n', "Unknown request."),
        (b'{"version": 2, "request": "status"}\n', "Unknown request."),
        (b'{"version": 1, "request": "explode"}\n', "Unknown request."),
        (b'{"version": 1, "request": ["status"]}\n', "Unknown request."),
        (b'{"version": 1, "request": "promote"}\n', "'None' is not one of"),
        (b'{"version": 1, "request": "promote", "node": "node9"}\n', "'node9' is not one of"),
    ],
)
def test_invalid_requests(running: Node, request_: bytes, reason: str) -> None:
    assert reason in answer_to(running, request_)["error"]
    assert running.status()["serves"]


@pytest.mark.slow
def test_hanging_clients(running: Node) -> None:
    with ExitStack() as hanging:
        for _ in range(20):
            hanging.enter_context(connected(running))
        # Once the first of them have timed out.
        running.wait_for(lambda: running.status().get("serves"), "a new client is answered")
        assert running.is_up()


def test_another_user_is_refused(node: Node) -> None:
    if os.geteuid():
        pytest.skip("only root can become another user")
    node.start_and_wait()
    # Even if they can connect.
    node.run_path.chmod(0o755)
    (node.run_path / "control").chmod(0o666)
    code = (
        "import os, socket, sys; os.setgid(65534); os.setuid(65534); client = socket.socket(socket.AF_UNIX); "
        """client.connect('control'); client.sendall(b'{"version": 1, "request": "stop"}\\n'); """
        "print(client.makefile().read())"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], cwd=node.run_path, capture_output=True, text=True, check=False
    )
    assert json.loads(result.stdout or result.stderr) == {"error": "User 65534 has no access to this litefs_run."}
    assert node.is_up()
    assert node.stop() == 0


@pytest.mark.slow
def test_promote_with_a_static_primary(static_pair: list[Node]) -> None:
    first, second = static_pair
    for refused in (first.run_command("litefs_promote", "node2"), second.run_command("litefs_promote")):
        assert refused.returncode == 1
        assert 'LITEFS["LEADER_ELECTION"] is "static"' in refused.stdout
        assert "node1 first" in refused.stdout
    assert "node1 is already the primary." in first.succeed("litefs_promote")
    assert "node1 is already the primary." in second.succeed("litefs_promote", "node1")


def test_promote_without_litefs_run(node: Node) -> None:
    result = node.run_command("litefs_promote")
    assert result.returncode == 1
    assert str(node.run_path / "control") in result.stdout


def test_stop(running: Node) -> None:
    assert ask(running.run_path, "stop", timeout=5) == "node1 is stopping."
    assert running.wait() == 0
    running.assert_nothing_left()
    assert not (running.run_path / "control").exists()
    with pytest.raises(SupervisorError, match=re.escape(str(running.run_path / "control"))):
        ask(running.run_path, "status", timeout=5)
