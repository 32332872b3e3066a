"""The page of the example project's demonstration, without running nodes."""

import io
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import parse_qs

import pytest

from demonstration.cluster_view import CUT_OFF, ClusterView
from demonstration.page_server import PageServer
from demonstration.writers import AFTER_FAULT, Tally
from nodes import cluster
from scenario import Mismatch, Scenario


@pytest.fixture
def server(tmp_path: Path) -> Iterator[PageServer]:
    with PageServer(ClusterView(cluster(tmp_path, is_async=False, show=False), tmp_path)) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def request(server: PageServer, method: str, path: str, **headers: str) -> int:
    connection = HTTPConnection("127.0.0.1", server.server_port, timeout=10)
    try:
        connection.request(method, path, headers=headers)
        return connection.getresponse().status
    finally:
        connection.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_the_page_may_press_buttons(server: PageServer, host: str) -> None:
    address = f"{host}:{server.server_port}"
    assert request(server, "GET", "/", Host=address) == 200
    # 409: the node is not running.
    assert request(server, "POST", "/node1/kill", Host=address, Origin=f"http://{address}") == 409


def test_other_pages_may_not(server: PageServer) -> None:
    address = f"127.0.0.1:{server.server_port}"
    foreign = f"evil.example:{server.server_port}"
    assert request(server, "POST", "/node1/kill") == 403
    assert request(server, "POST", "/node1/kill", Origin="http://127.0.0.1:1") == 403
    assert request(server, "POST", "/node1/kill", Host=foreign, Origin=f"http://{foreign}") == 403
    assert request(server, "GET", "/state", Host=foreign) == 403
    assert request(server, "GET", "/state", Host=address) == 200


class Databases:
    """Fakes the nodes' answers: real nodes lose no write on demand. A write is acknowledged during each answer."""

    def __init__(self, view: ClusterView) -> None:
        self.view = view
        self.numbers: dict[str, set[int]] = {name: set() for name in view.views}
        self.primaries = {"node1"}
        self._lock = threading.Lock()

    def write(self) -> None:
        number = self.view.tally.begin("node1")
        for numbers in self.numbers.values():
            numbers.add(number)
        self.view.tally.end(number, 201)

    def answer(self, url: str, body: bytes, timeout: float) -> io.StringIO:
        (name,) = (name for name, view in self.view.views.items() if url == f"{view.node.url}/tally/")
        last = int(parse_qs(body.decode())["last"][0])
        with self._lock:
            self.write()
            found = sum(number <= last for number in self.numbers[name])
        role = "primary" if name in self.primaries else "replica"
        return io.StringIO(json.dumps({"node": name, "role": role, "found": found}))

    def shown(self) -> tuple[int, list[int | None]]:
        """Return the page's total of acknowledged writes, and the number of each node."""
        self.view.count()
        state = self.view.as_json()
        reports = [node["report"] for node in state["nodes"]]
        assert {report["expected"] for report in reports if report} == {state["acknowledged"]}
        return state["acknowledged"], [report and report["found"] for report in reports]


@pytest.fixture
def databases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Databases:
    """Three nodes with the numbers 1 to 5."""
    databases = Databases(ClusterView(cluster(tmp_path, is_async=False, show=False), tmp_path))
    monkeypatch.setattr("urllib.request.urlopen", databases.answer)
    monkeypatch.setattr("demonstration.cluster_view.REPLICATION", 0)
    for view in databases.view.views.values():
        view.fault = ""
    for _ in range(5):
        databases.write()
    return databases


def test_writes_during_a_count_do_not_look_lost(databases: Databases) -> None:
    assert databases.shown() == (5, [5, 5, 5])
    assert databases.shown() == (8, [8, 8, 8])


def test_each_sent_write_is_in_one_total(databases: Databases) -> None:
    tally = databases.view.tally
    tally.end(tally.begin("node1"), 503)
    tally.end(tally.begin("node2"), None)
    tally.begin("node3")
    databases.view.count()
    state = databases.view.as_json()
    assert [state[name] for name in ("sent", "acknowledged", "refused", "unknown", "pending")] == [8, 5, 1, 1, 1]


def test_the_report_on_a_fault_counts_the_writes_through_survivors(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr("demonstration.writers.time", Mock(monotonic=clock))
    tally = Tally()
    tally.end(tally.begin("node2"), 503)
    interrupted = tally.begin("node2")
    with tally.reporting_on("node1 killed", ["node2", "node3"]):
        pass
    tally.end(tally.begin("node1"), None)
    for status in (201, 503, 504, None):
        tally.end(tally.begin("node3"), status)
    clock.return_value = AFTER_FAULT + 1
    tally.end(tally.begin("node3"), 503)

    def shown() -> list[object]:
        report: Any = tally.as_json()["last_fault"]
        return [report[name] for name in ("saved", "failed", "waited", "pending", "is_complete")]

    assert shown() == [1, 3, 0, 1, False]
    tally.end(interrupted, 201)
    assert shown() == [2, 3, 1, 0, True]


@pytest.mark.parametrize(
    ("sent", "status", "passes"),
    [
        ("before", 504, True),
        ("during", 504, True),
        ("after", 504, False),
        ("before", 503, False),
        ("before", 500, False),
        ("before", None, False),
    ],
)
def test_the_check_accepts_only_the_504_of_a_running_write(
    databases: Databases, monkeypatch: pytest.MonkeyPatch, sent: str, status: int | None, passes: bool
) -> None:
    """Real nodes are killed in the middle of a write only by chance."""
    clock = Mock(return_value=0.0)
    monkeypatch.setattr("demonstration.writers.time", Mock(monotonic=clock))
    monkeypatch.setattr("scenario.find_primary", Mock())
    tally = databases.view.tally
    numbers = {"before": tally.begin("node2")}
    with tally.reporting_on("node1 killed", ["node2", "node3"]):
        clock.return_value = 0.5
        numbers["during"] = tally.begin("node2")
    clock.return_value = 1.0
    numbers["after"] = tally.begin("node2")
    clock.return_value = 3.0
    for when, number in numbers.items():
        tally.end(number, status if when == sent else 201)
    clock.return_value = AFTER_FAULT + 1
    databases.view.count()

    with nullcontext() if passes else pytest.raises(Mismatch):
        Scenario([], databases.view).check_the_failover([])


def test_a_lost_write_is_shown(databases: Databases) -> None:
    databases.view.views["node3"].fault = "cut off"
    databases.numbers["node1"].remove(2)
    databases.numbers["node2"].remove(2)
    assert databases.shown() == (5, [4, 4, 5])


def test_a_replaced_primary_does_not_show_a_loss(databases: Databases) -> None:
    databases.primaries.add("node2")
    databases.numbers["node1"] -= {4, 5}
    assert databases.shown() == (5, [None, 5, 5])


CLIENT = """
import socket, sys
connection = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
print("connected", flush=True)
print(connection.recv(1), flush=True)
try:
    socket.create_connection(("127.0.0.1", int(sys.argv[1])))
except OSError as error:
    print(error.strerror)
"""


@pytest.mark.parametrize("name", ["node1", "node2"])
def test_cut_off(tmp_path: Path, name: str) -> None:
    """The connection from node1 to node2 is closed, and a new one refused, if either is cut off."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        nodes = {"node1": {"RELAY_PORT": 1, "URL": "http://127.0.0.1:2"}}
        nodes["node2"] = {"RELAY_PORT": port, "URL": "http://127.0.0.1:3"}
        environment = {"PYTHONPATH": CUT_OFF, "CUT_OFF": str(tmp_path), "NODE": "node1"}
        with subprocess.Popen(
            [sys.executable, "-c", CLIENT, str(port)],
            env={**os.environ, **environment, "LITEFS_NODES": json.dumps(nodes)},
            stdout=subprocess.PIPE,
            text=True,
        ) as client:
            assert client.stdout is not None
            assert client.stdout.readline() == "connected\n"
            (tmp_path / name).touch()
            assert client.stdout.read() == "b''\nNetwork is unreachable\n"
