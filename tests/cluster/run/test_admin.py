"""The page "LiteFS cluster" in Django's admin, on two nodes that elect their primary: one WSGI server, one ASGI."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.cluster.forwarding.prepare import PASSWORD, USERNAME
from tests.cluster.forwarding.site import Browser, Reply, Site, SiteNode
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.machine import suspend, wait_until

pytestmark = pytest.mark.cluster

CLUSTER = "/admin/litefs_django/node/"


class Admin:
    """A superuser's browser, and the cluster."""

    def __init__(self, nodes: list[SupervisedNode], site: Site) -> None:
        self.nodes = nodes
        self.site = site
        self.browser = Browser()
        self.browser.get(site.nodes[0], "/admin/login/")
        reply = self.browser.post(site.nodes[0], "/admin/login/", {"username": USERNAME, "password": PASSWORD})
        assert reply.status == 302

    def roles(self) -> tuple[SupervisedNode, SupervisedNode]:
        """Return the primary and the replica, once both are in sync."""
        primary = primary_of(self.nodes)
        (replica,) = (node for node in self.nodes if node is not primary)
        replica.wait_for(lambda: replica.follows(primary), "the replica follows")
        wait_equal(self.nodes)
        return primary, replica

    def server(self, node: SupervisedNode) -> SiteNode:
        return self.site.nodes[self.nodes.index(node)]

    def promote(self, node: SupervisedNode, through: SupervisedNode) -> Reply:
        return self.browser.post(self.server(through), f"{CLUSTER}{node.name}/promote/")


@pytest.fixture(scope="module")
def admin(tmp_path_factory: pytest.TempPathFactory, litefs_binary: Path) -> Iterator[Admin]:
    directory = tmp_path_factory.mktemp("admin")
    nodes = raft_nodes(2, directory, litefs_binary)
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(node).start()
        cluster: Any = SimpleNamespace(nodes=nodes, primary=primary_of(nodes), wait_equal=lambda *_: wait_equal(nodes))
        site = Site(cluster, "gunicorn", directory)
        site.configure({"ATOMIC_REQUESTS": True})
        site.nodes[1].server = "uvicorn"
        # pytest shows this output if a test fails.
        stack.callback(lambda: sys.stdout.write(site.logs()))
        yield Admin(nodes, stack.enter_context(site))


@pytest.mark.slow
def test_promote_through_each_node(admin: Admin) -> None:
    """Through the primary, which then is a replica, and through a replica, which forwards the request."""

    def count_recent_actions() -> int:
        return admin.browser.get(admin.server(admin.roles()[0]), "/admin/").text.count("LiteFS node")

    before = count_recent_actions()  # of other tests
    for through in (*admin.nodes, *admin.nodes):
        _, replica = admin.roles()
        assert replica.name in admin.browser.get(admin.server(through), f"{CLUSTER}{replica.name}/promote/").text
        assert not replica.is_primary()
        reply = admin.promote(replica, through)
        assert (reply.status, reply.get("Location")) == (302, CLUSTER), reply.text
        assert replica.is_primary()
        text = admin.browser.get(admin.server(through), f"{CLUSTER}?status").text
        assert f"{replica.name} is the primary." in text
        assert f"{replica.name} is the primary now." in text
    assert count_recent_actions() == min(before + 4, 10), "the admin shows up to 10"


@pytest.mark.slow
def test_node_that_lags(admin: Admin) -> None:
    primary, replica = admin.roles()
    with closing(sqlite3.connect(f"file:{replica.mount / DATABASE}?mode=ro", uri=True)) as connection:
        # LiteFS applies no transactions while one reads.
        connection.execute("BEGIN")
        connection.execute("SELECT count(*) FROM django_admin_log").fetchone()
        text = admin.promote(replica, replica).text
    assert f"{DATABASE} is 1 transactions behind. {primary.name} is still the primary." in text
    assert primary.is_primary()


@pytest.mark.slow
def test_node_that_does_not_answer(admin: Admin) -> None:
    primary, replica = admin.roles()
    litefs = replica.litefs_process()
    suspend(litefs.pid)
    try:
        text = admin.promote(replica, primary).text
    finally:
        litefs.resume()
    assert "did not answer within" in text
    assert f"{primary.name} is still the primary." in text


@pytest.mark.slow
def test_without_primary(admin: Admin) -> None:
    """One of two nodes has no majority."""
    remaining, stopped = admin.roles()
    assert stopped.stop() == 0
    try:
        server = admin.server(remaining)
        wait_until(
            lambda: "No node is primary." in admin.browser.get(server, f"{CLUSTER}?status").text, "the page says so"
        )
        text = admin.browser.get(server, f"{CLUSTER}{stopped.name}/promote/").text
        assert "There is no primary now." in text
    finally:
        stopped.start()
    admin.roles()
