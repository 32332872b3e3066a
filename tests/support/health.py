"""The health of a cluster, as a node sees it."""

import json
import time

from litefs_django.health.status.collecting import cluster_status
from tests.support.machine import wait_until
from tests.support.node import Node


def problems(node: Node) -> str:
    """Return the problems that litefs_status would show on this node, without starting a process."""
    # The addresses of simulated hosts mean something else on the machine's own network.
    with node.on_host():
        status = cluster_status(node.settings)
    return " ".join(problem.message for problem in status.problems)


def wait_until_healthy(node: Node) -> None:
    def is_healthy() -> bool:
        if found := problems(node):
            time.sleep(0.3)  # each call opens TLS connections to all nodes
        return not found

    wait_until(is_healthy, lambda: f"the cluster is healthy: {problems(node)}")


def findings(node: Node) -> list[dict[str, str]]:
    """Return what litefs_check finds, without the findings of system checks."""
    printed = node.run_command("litefs_check", "--format=json").stdout
    return [finding for finding in json.loads(printed.splitlines()[-1])["findings"] if not finding["id"]]


def in_sync(node: Node) -> set[str]:
    """Return the nodes that may become the primary, according to this node's record."""
    return set((node.lease_status().get("in_sync") or {}).get("nodes", ()))
