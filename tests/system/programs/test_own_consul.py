"""A site's own LiteFS with Consul, laid out as on Fly.io."""

from __future__ import annotations

import pytest

from tests.support.endpoint import Endpoint
from tests.support.fixtures import MakeCluster
from tests.support.machine import free_ports
from tests.support.own_litefs import use_own_litefs
from tests.support.traffic import Traffic
from tests.support.variants import exhaustive


@pytest.mark.parametrize(("count", "server"), [(3, "gunicorn"), exhaustive(5, "gunicorn"), exhaustive(5, "uvicorn")])
def test_machines_come_and_go(make_cluster: MakeCluster, count: int, server: str) -> None:
    """Visitors reach the first replica through LiteFS's proxy, which passes all requests on."""
    cluster = make_cluster(count, election="consul", server=server)
    first, second, *later = use_own_litefs(cluster)
    proxy = Endpoint()
    proxy.name, (proxy.port,) = second.name, free_ports(1)
    addresses = {"addr": f"127.0.0.1:{proxy.port}", "target": f"{second.address}:{second.port}"}
    second.yml["proxy"] = addresses | {"db": "db.sqlite3", "passthrough": ["*"]}
    cluster.start(nodes=[first])
    cluster.start(nodes=[second])
    with Traffic([proxy]) as traffic:
        for node in later:
            cluster.start(nodes=[node])
            traffic.endpoints.append(node)
            traffic.add(node)
            traffic.wait_for_writes()
        with traffic.disturbed(may_lose=True):
            first.kill("litefs")
            first.kill_server()
            cluster.consul.expire("mysite-abc/litefs/mysite")
            cluster.wait_settled()
        traffic.wait_for_writes()
    traffic.check(cluster)
    print(f"{len(traffic.acknowledged())} of {len(traffic.writes())} writes acknowledged, {len(traffic.lost)} lost")
    status = next(node for node in cluster.answering if node is not cluster.primary).report()
    assert (status["healthy"], status["nodes"][1]["name"]) == (True, cluster.primary.name)
