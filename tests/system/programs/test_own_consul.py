"""A site's own LiteFS with Consul, laid out as on Fly.io."""

import sqlite3
from contextlib import closing

import pytest
from django.db import OperationalError

from litefs_django.conf.parse import parse_settings
from litefs_django.health.status.collecting import cluster_status
from tests.support.bare_node import BareNode
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.endpoint import Endpoint
from tests.support.fixtures import MakeCluster
from tests.support.machine import free_ports
from tests.support.node import Node
from tests.support.own_litefs import use_own_litefs
from tests.support.traffic import Traffic


def test_machines_come_and_go(make_cluster: MakeCluster) -> None:
    """Visitors reach the first replica through LiteFS's proxy, which passes all requests on."""
    cluster = make_cluster(election="consul", server="gunicorn")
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


def test_a_lease_without_a_host_name(make_cluster: MakeCluster) -> None:
    """Without lease.hostname, LiteFS uses the name of the machine."""
    cluster = make_cluster(2, election="consul")
    primary, replica = use_own_litefs(cluster, {})
    del primary.yml["lease"]["hostname"]
    cluster.start(nodes=[primary])
    replica.start()
    cluster.wait_for(replica.is_serving, "the replica is in sync")
    for keys, expected in (({}, ["server-unreachable"]), ({"FORWARDING": "replay"}, [])):
        settings = parse_settings(replica.litefs | keys, {"default": "db.sqlite3"})
        assert [problem.id for problem in cluster_status(settings).problems] == expected


def execute(node: Node, sql: str) -> list[object]:
    with closing(sqlite3.connect(node.database(), isolation_level=None)) as connection:
        return connection.execute(sql).fetchall()


def promote(cluster: Cluster, node: BareNode) -> None:
    api = Endpoint()
    api.name, api.port = node.name, node.http_port
    assert api.fetch("POST", "/promote").status == 200
    cluster.wait_for(node.is_primary, f"{node.name} is the primary")


@pytest.mark.exhaustive
def test_no_connection_outlives_a_change(make_cluster: MakeCluster, django_connection: DjangoConnections) -> None:
    """Two histories have the same schema version, so an old connection would write into the wrong table."""
    cluster = make_cluster(2, election="consul")
    first, second = use_own_litefs(cluster)
    for node in (first, second):
        node.yml["lease"]["reconnect-delay"] = "100ms"
        node.yml["lease"]["consul"]["lock-delay"] = "1ms"
    # The commits of the second node reach nobody.
    second.yml["lease"]["advertise-url"] = f"http://127.0.0.1:{free_ports(1)[0]}"
    cluster.start(nodes=[first])
    cluster.start(nodes=[second])
    cluster.wait_equal()
    promote(cluster, second)
    idle = django_connection(second, alias="idle")
    idle.cursor().execute("CREATE TABLE lost (x)")
    begun = django_connection(second, alias="begun")
    begun.cursor().execute("SELECT * FROM lost").fetchall()
    begun.cursor().execute("BEGIN")

    with second.paused("litefs"):
        cluster.consul.expire("mysite-abc/litefs/mysite")
        cluster.wait_for(first.is_primary, "the first node is the primary")
        execute(first, "CREATE TABLE kept (x)")
    cluster.wait_settled()
    cluster.wait_equal()
    noticed = "the watcher has noticed the new role"
    cluster.wait_for(lambda: idle.connection.is_closed and begun.connection.role.has_changed, noticed, timeout=20)
    promote(cluster, second)
    with pytest.raises(OperationalError, match="no such table"):
        idle.cursor().execute("INSERT INTO lost VALUES (1)")
    with pytest.raises(OperationalError, match="changed its role during this transaction"):
        begun.cursor().execute("INSERT INTO lost VALUES (1)")
    begun.rollback()
    assert execute(second, "SELECT * FROM kept") == []
