"""The documentation's firewall protects LiteFS from other users of the machine."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.network import ROOT
from tests.cluster.raft.writers import now
from tests.cluster.run.nodes import SupervisedNode

pytestmark = [pytest.mark.cluster, pytest.mark.raft]

REQUEST = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read())"


def ask_litefs(node: SupervisedNode, user: str) -> subprocess.CompletedProcess[str]:
    """Send a request to the LiteFS of this node as another user."""
    url = f"http://{node.node_file.litefs_address()}/info"
    change_user = ["setpriv", f"--reuid={user}", "--clear-groups"]
    command = [*node.prefix, *change_user, "/usr/bin/python3", "-c", REQUEST, url]
    return subprocess.run(command, cwd="/", env={}, capture_output=True, text=True, timeout=60, check=False)


def test_other_users_cannot_connect_to_litefs(cluster: RaftCluster) -> None:
    if shutil.which("nft") is None:
        pytest.fail("Not installed: nft. apt-get install nftables", pytrace=False)
    rules = (ROOT / "docs" / "firewall" / "litefs.nft").read_text().replace("mysite", "daemon")
    assert "isPrimary" in ask_litefs(cluster.nodes[0], "nobody").stdout
    for node in cluster.nodes:
        subprocess.run([*node.prefix, "nft", "-f", "-"], input=rules, text=True, check=True)
        assert "Connection refused" in ask_litefs(node, "nobody").stderr
        assert "isPrimary" in ask_litefs(node, "daemon").stdout
    cluster.wait_for_writes(cluster.nodes, now())
    print(cluster.finish())
