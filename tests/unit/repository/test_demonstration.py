"""The page of the example project's demonstration, without running nodes."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from demonstration.cluster_view import CUT_OFF, ClusterView
from demonstration.page_server import PageServer
from nodes import cluster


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
