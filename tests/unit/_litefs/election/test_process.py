"""The lease process: its configuration, and errors at the start."""

from __future__ import annotations

import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django._litefs.election.lock_need import LockNeed
from litefs_django._litefs.election.process_config import LeaseProcessConfig, LeaseProcessOptions
from litefs_django._litefs.peers.certificates import issue
from litefs_django._litefs.raft.raft_file import NAME
from litefs_django._litefs.system.node_file import NodeFileWriter
from tests.support.machine import ROOT, SECRET, free_ports


@pytest.fixture
def config(tmp_path: Path) -> Iterator[LeaseProcessConfig]:
    relay, litefs = free_ports(2)
    node_file = NodeFileWriter(tmp_path)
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
    node_file.close()


def run(config: LeaseProcessConfig, tmp_path: Path) -> subprocess.CompletedProcess[str]:
    config.write(tmp_path / "lease.json")
    LeaseProcessOptions().write(tmp_path / "options.json")
    files = [str(tmp_path / name) for name in ("lease.json", "options.json")]
    command = [sys.executable, "-m", "litefs_django._litefs.election", *files, "False"]
    return subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False, pass_fds=[config.listener]
    )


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
