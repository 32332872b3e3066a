"""Start of a node whose machine does not have the node's address yet, as after a boot with a VPN or late DNS."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.node import Node

pytestmark = [
    pytest.mark.slow,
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


def add_address(node: Node) -> None:
    command = ["nsenter", f"--target={node.pid}", "--net", "ip", "address", "add", ADDRESS, "dev", "lo"]
    subprocess.run(command, check=True)


def test_address(node: Node, prefix: list[str]) -> None:
    node.member["ADDRESS"] = ADDRESS
    node.start(prefix=prefix)
    node.wait_for_line(f"Waiting: {ADDRESS} is not an address of this machine yet.")
    add_address(node)
    node.wait_ready()
    assert node.status()["role"] == "primary"
    assert node.stop() == 0


def test_name(node: Node, prefix: list[str], hosts: Path) -> None:
    """Without Raft, LiteFS itself listens on the address."""
    node.member["ADDRESS"] = NAME
    node.start(prefix=prefix)
    node.wait_for_line(f"Waiting: the name {NAME} cannot be resolved yet")
    hosts.write_text(f"{ADDRESS} {NAME}\n")
    node.wait_for_line(f"Waiting: {NAME} ")
    add_address(node)
    node.wait_ready()
    assert node.status()["role"] == "primary"
    assert node.stop() == 0


def test_witness(make_cluster: MakeCluster, prefix: list[str]) -> None:
    witness = make_cluster(witnesses=1).nodes[-1]
    witness.member["ADDRESS"] = ADDRESS
    witness.start(prefix=prefix)
    witness.wait_for_line(f"Waiting: {ADDRESS} ")
    add_address(witness)
    witness.wait_for_line(f"{witness.name} is a witness")
    assert witness.stop() == 0
