"""The status of a cluster, as the deploy reads it."""

from dataclasses import replace

from litefs_django.deploy.machines.cluster_status import Lease, Node, Status
from litefs_django.health.rules import Rule

NAMES = ("web1", "web2", "web3")


def test_no_node_restarts_while_the_primary_lacks_a_standby() -> None:
    nodes = [Node(name=name, role="primary" if name == "web1" else "replica", candidate=True, lag=0) for name in NAMES]
    status = Status(nodes=nodes, lease=Lease(voters=dict.fromkeys(NAMES, True)))
    assert status.are_in_sync(NAMES)
    assert not replace(status, alone_since="2026-12-24T08:00:00+00:00").are_in_sync(NAMES)
    assert not replace(status, problems=[Rule.WRITES_REFUSED.problem("web1 refuses all writes.")]).are_in_sync(NAMES)
