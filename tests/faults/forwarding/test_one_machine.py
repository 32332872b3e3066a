"""The comparison with Django on one machine (cluster/forwarding), with cut-off nodes and a worker that polls."""

import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from tests.cluster.forwarding.shop import SETTINGS, Customers
from tests.cluster.forwarding.test_one_machine import comparable, generate, one_machine
from tests.support.applications import python
from tests.support.cluster import Cluster
from tests.support.endpoint import Endpoint
from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.plain import select
from tests.support.service import FileService
from tests.support.variants import exhaustive

# It polls with and without atomic(), and forgets what it has mailed when it starts again.
WORKER = """
import django, sys, time
django.setup()
from concurrent.futures import ThreadPoolExecutor
from django.db import DatabaseError, transaction
from tests.support.project.models import Tag
from tests.support.project.shop_views import call_service

def poll(block):
    mailed = set()
    def mail():
        for pk, name in set(Tag.objects.values_list("pk", "name")) - mailed:
            call_service(sys.argv[1], f"{pk} {name}")
            mailed.add((pk, name))
    while True:
        try:
            block(mail)()
        except DatabaseError:
            pass
        time.sleep(0.05)

with ThreadPoolExecutor() as threads:
    threads.submit(poll, transaction.atomic)
    poll(lambda function: function)
"""
# The worker could miss a row that is deleted at once. A former primary replaces its workers, with their variables.
LEFT_OUT = {"delete", "count_in_variable"}


class Comparison:
    """Sends each request to the cluster, and then to the one machine."""

    def __init__(self, cluster: Cluster, machine: Endpoint, directory: Path, chance: Random) -> None:
        self.cluster = cluster
        self.machine = machine
        self.chance = chance
        self.customers = Customers(FileService(directory / "calls"))
        self.plain_customers = Customers(FileService(directory / "plain-calls"))

    def send(self, nodes: list[Node], count: int) -> None:
        for _ in range(count):
            node, request = self.chance.choice(nodes), generate(self.chance, LEFT_OUT)
            found, expected = self.customers.send(node, **request), self.plain_customers.send(self.machine, **request)
            what = f"through {node.name}: {request['method']} {request['view']} {request['steps']}"
            assert comparable(found) == comparable(expected), what
            assert self.customers.service.calls == self.plain_customers.service.calls, what

    def send_in_vain(self, node: Node) -> None:
        """An anonymous page must not start on a node without a primary."""
        request = generate(self.chance, LEFT_OUT) | {"method": "GET", "body": None, "visitor": 0}
        visitor = self.customers.visitors[0]
        cookies, visitor.cookies = visitor.cookies, {}
        assert self.customers.send(node, **request).status == 503
        visitor.cookies = cookies
        self.plain_customers.skip()
        assert self.customers.service.calls == self.plain_customers.service.calls

    def cut_off(self, node: Node) -> None:
        """A primary gets an order just then, which the cluster loses. The next row takes its id."""
        cluster = self.cluster
        was_primary = node is cluster.primary
        others = cluster.others(node)
        with ThreadPoolExecutor() as threads:
            cluster.network.isolate(cluster.host(node))
            order = threads.submit(node.fetch, "POST", "/tag/?name=lost", b"")
            node.wait_for(node.node_file.seconds_without_primary, "it has no primary")
            cluster.wait_settled(others)
            if was_primary:
                assert self.machine.fetch("GET", "/shop/empty/").status == 200
            self.send(others, 5)
            self.send_in_vain(node)
            assert order.result().status in (500, 503, 504)
        cluster.network.heal()
        cluster.wait_settled()
        cluster.wait_voting()


@pytest.mark.parametrize(
    ("server", "seed", "roles"),
    [
        ("wsgi", 0, ["primary", "replica"]),
        exhaustive("asgi", 1, ["standby", "primary"]),
    ],
)
def test_cut_off_nodes_and_a_worker_behave_like_one_machine(
    make_cluster: MakeCluster, tmp_path: Path, server: str, seed: int, roles: list[str]
) -> None:
    mails, plain_mails = FileService(tmp_path / "mails"), FileService(tmp_path / "plain-mails")
    django = SETTINGS | {"ALLOWED_HOSTS": ["*"]}
    cluster = make_cluster(server=server, network=True, django=django, READS=[], FORWARDING_TIMEOUT=5)
    cluster.start("--on-primary", shlex.join(python(WORKER, mails.url)))
    cluster.wait_voting()
    with one_machine(server, cluster.primary, tmp_path, python(WORKER, plain_mails.url)) as machine:
        comparison = Comparison(cluster, machine, tmp_path, Random(seed))
        for role in roles:
            comparison.send(cluster.nodes, 8)
            cluster.wait_for(lambda: set(mails.calls) >= set(plain_mails.calls) > set(), "the worker runs")
            comparison.cut_off(getattr(cluster, role))
        comparison.send(cluster.nodes, 8)
        rows = set(select(tmp_path / "db.sqlite3", "SELECT id || ' ' || name FROM cluster_tag"))
        cluster.wait_for(lambda: set(mails.calls) >= rows <= set(plain_mails.calls), "both workers have mailed all")
    assert set(mails.calls) == set(plain_mails.calls) == rows
    cluster.wait_equal()
    for node in cluster.nodes:
        assert {f"{pk} {name}" for pk, name in node.query("SELECT id, name FROM cluster_tag")} == rows
