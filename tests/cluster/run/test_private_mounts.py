"""litefs_run in a mount namespace of its own, as with PrivateTmp=yes in a systemd unit."""

from __future__ import annotations

import os

import pytest

from tests.cluster.run.nodes import SupervisedNode

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a mount namespace"),
]


@pytest.mark.slow
def test_commands_outside_explain_it(node: SupervisedNode) -> None:
    node.start(prefix=["unshare", "--mount"])
    node.wait_for_line("application running, this node is the primary")
    for command in (["clearsessions"], ["litefs_on_primary", "check"]):
        outside = node.run_command(*command)
        assert outside.returncode != 0
        assert "litefs_run is running, but this process does not see its mount." in outside.stdout
    node.prefix = ["nsenter", f"--target={node.pid}", "--mount"]
    inside = node.run_command("litefs_on_primary", "check")
    assert inside.returncode == 0, inside.stdout
