"""Forwarding follows the primary that Consul elects."""

from __future__ import annotations

from functools import partial

from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node
from tests.support.traffic import Traffic
from tests.support.visitor import Visitor


def last_transaction(node: Node) -> int:
    """Return the TXID of the last LTX file of a node."""
    return max(int(path.stem.split("-")[1], 16) for path in (node.data / "dbs" / DATABASE / "ltx").glob("*.ltx"))


def test_switchover_and_kill(start_cluster: MakeCluster) -> None:
    """No request fails during a switchover. After a kill, only requests fail that were committing."""
    lease = {"reconnect-delay": "100ms", "consul": {"lock-delay": "1ms"}}
    site = start_cluster(2, election="consul", server="gunicorn", LITEFS_YML={"lease": lease})
    steps = Visitor.write, Visitor.read, partial(Visitor.write, method="GET"), Visitor.read
    with Traffic(site.nodes * 2, *steps, roaming=True) as traffic:
        site.promote(killed := site.replica)
        traffic.wait_for_writes()
    traffic.check(site)

    with Traffic(site.nodes * 2) as traffic, traffic.disturbed(may_lose=True):
        killed.crash_litefs()
        reached = {node: last_transaction(node) for node in site.nodes}
        site.consul.expire("litefs")
    traffic.check(site)
    # LiteFS replicates asynchronously.
    assert len(traffic.lost) <= reached[killed] - reached[site.primary]
    assert [visit for visit in traffic.visits if visit.status != 200 and "OutcomeUnknown" not in visit.error] == []
