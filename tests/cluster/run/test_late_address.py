"""Start of a node whose machine does not have the node's address yet, as after a boot with a VPN or late DNS."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.run.nodes import SupervisedNode, raft_nodes

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a network namespace"),
]

ADDRESS = "192.0.2.1"  # reserved for documentation (RFC 5737)
NAME = "node1.example"
# Only 127.0.0.1, and the names in the file $0.
OWN_NETWORK = 'mount --bind "$0" /etc/hosts; ip link set lo up; exec "$@"'


@pytest.fixture
def hosts(tmp_path: Path) -> Path:
    path = tmp_path / "hosts"
    path.touch()
    return path


@pytest.fixture
def prefix(hosts: Path) -> list[str]:
    """The beginning of a command that runs in a network of its own."""
    return ["unshare", "--net", "--mount", "sh", "-c", OWN_NETWORK, str(hosts)]


def add_address(node: SupervisedNode) -> None:
    command = ["nsenter", f"--target={node.pid}", "--net", "ip", "address", "add", ADDRESS, "dev", "lo"]
    subprocess.run(command, check=True)


@pytest.fixture
def raft_node(tmp_path: Path, litefs_binary: Path) -> Iterator[SupervisedNode]:
    with raft_nodes(1, tmp_path, litefs_binary)[0] as node:
        yield node


@pytest.mark.slow
def test_address(raft_node: SupervisedNode, prefix: list[str]) -> None:
    raft_node.litefs["NODES"]["node1"]["ADDRESS"] = ADDRESS
    raft_node.start(prefix=prefix)
    raft_node.wait_for_line(f"Waiting: {ADDRESS} is not an address of this machine yet.")
    add_address(raft_node)
    raft_node.wait_for_line("application running, this node is the primary")
    assert raft_node.stop() == 0


def test_name(node: SupervisedNode, prefix: list[str], hosts: Path) -> None:
    """Without Raft, LiteFS itself listens on the address."""
    node.litefs["NODES"]["node1"]["ADDRESS"] = NAME
    node.start(prefix=prefix)
    node.wait_for_line(f"Waiting: the name {NAME} cannot be resolved yet")
    hosts.write_text(f"{ADDRESS} {NAME}\n")
    node.wait_for_line(f"Waiting: {NAME} is not an address of this machine yet.")
    add_address(node)
    node.wait_for_line("application running, this node is the primary")
    assert node.stop() == 0


def test_witness(tmp_path: Path, litefs_binary: Path, prefix: list[str]) -> None:
    *_, witness = raft_nodes(3, tmp_path, litefs_binary, witnesses=1)
    with witness:
        witness.litefs["NODES"][witness.name]["ADDRESS"] = ADDRESS
        witness.prefix = prefix
        witness.start_as_witness(wait_for=f"Waiting: {ADDRESS} is not an address of this machine yet.")
        add_address(witness)
        witness.wait_for_line(f"{witness.name} is a witness")
        assert witness.stop() == 0
