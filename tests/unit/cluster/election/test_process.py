"""The lease process: its configuration, the connections between its parts, and errors at the start."""

import json
import os
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest

from litefs_django.cluster.election.lock_need import LockNeed
from litefs_django.cluster.election.process_config import LeaseProcessConfig
from litefs_django.cluster.peers.certificates import issue
from litefs_django.cluster.raft.raft_file import NAME
from litefs_django.cluster.standby.received_file import ReceivedFile, State
from litefs_django.ipc.node_file import NodeFileWriter
from litefs_django.system.waiting import wait_for
from tests.support.machine import ROOT, SECRET, free_ports
from tests.unit.supervisor.primary_change.test_switchover import FakeLiteFS


@pytest.fixture
def node_file(tmp_path: Path) -> Iterator[NodeFileWriter]:
    with closing(NodeFileWriter(tmp_path)) as writer:
        yield writer


@pytest.fixture
def config(tmp_path: Path, node_file: NodeFileWriter) -> Iterator[LeaseProcessConfig]:
    relay, litefs = free_ports(2)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield LeaseProcessConfig(
            name="web1",
            nodes={"web1": f"127.0.0.1:{relay}"},
            urls={"web1": f"http://127.0.0.1:{litefs}"},
            identity=issue("web1", (SECRET,)),
            ttl=3.0,
            directory=tmp_path / "raft",
            data_path=tmp_path / "data",
            is_bootstrap=False,
            listener=listener.fileno(),
            run_path=tmp_path,
            key="litefs",
            litefs_url=f"http://127.0.0.1:{litefs}",
        )


def prepare(config: LeaseProcessConfig, tmp_path: Path) -> list[str]:
    """Write the configuration, and return the command."""
    config.write(tmp_path / "lease.json")
    return [sys.executable, "-m", "litefs_django.cluster.election", str(tmp_path / "lease.json")]


def run(config: LeaseProcessConfig, tmp_path: Path) -> subprocess.CompletedProcess[str]:
    command = prepare(config, tmp_path)
    return subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False, pass_fds=[config.listener]
    )


@contextmanager
def running(config: LeaseProcessConfig, tmp_path: Path) -> Iterator[None]:
    """Run the process during the block. It has to end without an error."""
    with subprocess.Popen(prepare(config, tmp_path), cwd=ROOT, pass_fds=[config.listener]) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


def ask(config: LeaseProcessConfig, method: str, path: str) -> str:
    with socket.socket(fileno=os.dup(config.listener)) as listener:
        host, port = listener.getsockname()
    with closing(HTTPConnection(host, port, timeout=30)) as connection:
        connection.request(method, path)
        return connection.getresponse().read().decode()


@pytest.mark.slow
def test_a_grant_reaches_all_parts(config: LeaseProcessConfig, node_file: NodeFileWriter, tmp_path: Path) -> None:
    """The test asks in LiteFS's place. tests/cluster/ has the real one."""
    litefs = FakeLiteFS("web1", is_primary=False)
    litefs.positions = {}
    with litefs, running(replace(config, ttl=60.0, urls={"web1": litefs.url}, litefs_url=litefs.url), tmp_path):
        assert wait_for(lambda: ask(config, "PUT", f"/v1/kv/litefs?acquire={uuid4()}") == "true", 30)
        assert node_file.deadline
        assert wait_for(lambda: node_file.is_replaced("web2"), 30), "the holder is published"
        received = ReceivedFile(tmp_path)
        assert received.grant()
        assert wait_for(lambda: received.state() is State.ALONE, 30), "the record was proposed and stored"
        session = json.loads(ask(config, "GET", "/litefs_django/status"))["local_lease"]["session"]
        ask(config, "PUT", f"/v1/kv/litefs?release={session}")
        assert wait_for(lambda: not node_file.deadline, 30)


@pytest.mark.slow
def test_a_witness_beats(config: LeaseProcessConfig, node_file: NodeFileWriter, tmp_path: Path) -> None:
    with running(replace(config, litefs_url=None, urls={}), tmp_path):
        first = wait_for(lambda: node_file.lease_heartbeat, 30)
        assert wait_for(lambda: node_file.lease_heartbeat > first, 30)


def test_config_file_has_all_fields_and_is_private(config: LeaseProcessConfig, tmp_path: Path) -> None:
    config.write(tmp_path / "lease.json")
    assert LeaseProcessConfig.read(tmp_path / "lease.json") == config
    assert stat.S_IMODE((tmp_path / "lease.json").stat().st_mode) == 0o600


def test_port_in_use_is_one_line(config: LeaseProcessConfig, tmp_path: Path) -> None:
    host, _, port = config.nodes["web1"].rpartition(":")
    with closing(socket.create_server((host, int(port)))):
        ended = run(config, tmp_path)
    assert ended.returncode == 1
    assert f"Cannot listen on {host} port {port}" in ended.stderr
    assert "Traceback" not in ended.stderr


def test_damaged_raft_file_is_one_line(config: LeaseProcessConfig, tmp_path: Path) -> None:
    config.directory.mkdir()
    (config.directory / NAME).write_text("{")
    ended = run(config, tmp_path)
    assert ended.returncode == 1
    assert "is damaged" in ended.stderr
    assert "Traceback" not in ended.stderr


def test_address_of_another_machine_is_one_line(config: LeaseProcessConfig, tmp_path: Path) -> None:
    ended = run(replace(config, nodes={"web1": "192.0.2.1:4321"}), tmp_path)
    assert ended.returncode == 1
    assert "RELAY_PORT is in use, or ADDRESS is not an address of this machine" in ended.stderr


@pytest.mark.parametrize(
    ("holder", "leader", "is_urgent"),
    [(None, "web2", True), ("web3", "web2", True), ("web3", None, False), ("web1", "web2", False)],
    ids=["free", "silent primary", "no majority", "own lease"],
)
def test_a_candidate_makes_room_before_it_can_take_over(holder: str, leader: str, is_urgent: bool) -> None:
    member = SimpleNamespace(name="web1", holder=holder, peers={}, is_member=True, raft_leader=leader)
    need: Any = SimpleNamespace(_member=member, _priority=1)
    assert LockNeed._do_writes_wait(need) is is_urgent
