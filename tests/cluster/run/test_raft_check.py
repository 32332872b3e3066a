"""litefs_check and litefs_config in a Raft cluster."""

from __future__ import annotations

import json
import os
import signal
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes

pytestmark = pytest.mark.cluster


def findings(node: SupervisedNode) -> list[dict[str, str]]:
    """Return what litefs_check finds, without the findings of system checks."""
    printed = node.run_command("litefs_check", "--format=json").stdout
    return [finding for finding in json.loads(printed.splitlines()[-1])["findings"] if not finding["id"]]


def check(node: SupervisedNode) -> dict[str, set[str]]:
    """Return the levels of the findings of litefs_check, by subject."""
    levels: dict[str, set[str]] = {}
    for finding in findings(node):
        levels.setdefault(finding["subject"], set()).add(finding["level"])
    return levels


def is_complete(levels: dict[str, set[str]]) -> bool:
    """Return True if all voters are reachable, and one of them is the standby."""
    return levels.get("voters") == {"ok"} and "in sync" not in levels


@pytest.mark.slow
def test_two_nodes_and_a_witness(tmp_path: Path, litefs_binary: Path) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary, witnesses=1)]
        *data, witness = nodes
        assert check(witness)["port"] == {"ok"}, "its ports are free"
        for node in data:
            node.start("--migrate")
        witness.start_as_witness()
        for node in data:
            node.wait_for_line("app | ")
        for node in nodes:
            node.wait_for(lambda node=node: is_complete(check(node)), "all voters are reachable")  # type: ignore[misc]
            levels = check(node)
            assert {"port", "supervisor", "lease", "voters"} <= levels.keys()
            assert all(found == {"ok"} for found in levels.values()), levels
            assert ("mount" in levels) is ("migrations" in levels) is (node is not witness)
        assert 'type: "consul"' in data[0].run_command("litefs_config").stdout

        changed = SupervisedNode(
            data[0].litefs | {"LEASE_TTL": 9, "SECRET": "x" * 32}, data[0].directory, litefs_binary
        )
        (finding,) = (it for it in findings(changed) if (it["subject"], it["level"]) == ("settings", "warning"))
        assert finding["message"] == (
            'Changed since litefs_run was started on node1: LITEFS["LEASE_TTL"] (3.0, now 9.0), LITEFS["SECRET"].'
        )

        assert witness.stop() == 0
        # If the witness was Raft's leader, there is none until the others have voted.
        expected = {"voters": {"warning"}, "lease": {"ok"}}
        data[0].wait_for(lambda: expected.items() <= check(data[0]).items(), "only the witness is reported missing")
        assert check(witness)["supervisor"] == {"warning"}


@pytest.mark.slow
def test_suspended_node(tmp_path: Path, litefs_binary: Path) -> None:
    """The cause is litefs_run, not the lease process on RELAY_PORT or the mount."""
    (node,) = raft_nodes(1, tmp_path, litefs_binary)
    with node:
        node.start_and_wait()
        processes = [node.pid, *(child.pid for child in node.children())]
        for pid in processes:
            os.kill(pid, signal.SIGSTOP)
        node.wait_for(lambda: node.node_file.generation() is None, "the heartbeat is old")
        problems = [finding for finding in findings(node) if finding["level"] != "ok"]
        for pid in processes:
            os.kill(pid, signal.SIGCONT)
        assert problems[0]["message"] == f"litefs_run is suspended (process {node.pid})."
        assert problems[0]["hint"] == f"Run: kill -CONT {node.pid}"
        assert {finding["subject"] for finding in problems} <= {"supervisor", "cluster"}


@pytest.mark.slow
def test_different_settings(tmp_path: Path, litefs_binary: Path) -> None:
    """litefs_run, litefs_check and litefs_status name them."""
    with ExitStack() as stack:
        first, second, third = (stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary))
        second.litefs["LEASE_TTL"] = 5
        third.litefs["SECRET"] = "x" * 32
        for node in (first, second, third):
            node.start()
        ttl = 'LITEFS["LEASE_TTL"] is 5 s on node2, but 3 s on node1. Set the same value on all nodes'
        refused = 'refused the connection: LITEFS["SECRET"] is different there.'
        first.wait_for(lambda: any(ttl in line and refused in line for line in first.found("waiting for")), "both")
        third.wait_for(lambda: third.found(refused), "the refusal")
        assert f"{ttl}." in [finding["message"] for finding in findings(first)]
        assert f"- {ttl}." in first.run_command("litefs_status").stdout


@pytest.mark.slow
def test_primary_that_does_not_answer(tmp_path: Path, litefs_binary: Path) -> None:
    """The lease is long, so that it outlasts the commands."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(2, tmp_path, litefs_binary, LEASE_TTL=120)]
        for node in nodes:
            node.start("--migrate")
        for node in nodes:
            node.wait_for_line("app | ")
        primary = primary_of(nodes)
        (replica,) = (node for node in nodes if node is not primary)
        for process in [psutil.Process(primary.pid), primary.litefs_process()]:
            process.suspend()
        expected = f"The primary, {primary.name}, does not answer in time."
        assert [it["message"] for it in findings(replica) if it["subject"] == "cluster"] == [expected]
        printed = replica.run_command("litefs_status").stdout
        assert expected in printed
        assert "No node is primary" not in printed
