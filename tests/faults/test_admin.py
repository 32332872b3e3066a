"""The page "LiteFS cluster" in Django's admin, on two nodes that elect their primary: one WSGI server, one ASGI."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.cluster import Cluster
from tests.support.node import DATABASE, Node
from tests.support.project.prepare import PASSWORD, USERNAME
from tests.support.visitor import Visitor

CLUSTER = "/admin/litefs_django/node/"


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    django = {"PAGES": "all", "DATABASE": {"ATOMIC_REQUESTS": True}}
    cluster = Cluster(tmp_path_factory.mktemp("admin"), 2, server="gunicorn", django=django)
    cluster.nodes[1].server = "uvicorn"
    with cluster:
        yield cluster


@pytest.fixture
def admin(pair: Cluster) -> Visitor:
    """A superuser's browser. Both nodes run, and are in sync."""
    pair.start()
    admin = Visitor()
    admin.get(pair.primary, "/admin/login/")
    assert admin.post(pair.primary, "/admin/login/", {"username": USERNAME, "password": PASSWORD}).status == 302
    pair.wait_equal()
    return admin


def promotion(node: Node) -> str:
    return f"{CLUSTER}{node.name}/promote/"


def test_promote_through_each_node(pair: Cluster, admin: Visitor) -> None:
    """Through the primary, which then is a replica, and through a replica, which forwards the request."""

    def count_recent_actions() -> int:
        return admin.get(pair.primary, "/admin/").text.count("LiteFS node")

    before = count_recent_actions()  # of other tests
    for through in (*pair.nodes, *pair.nodes):
        (replica,) = pair.others(pair.wait_settled())
        pair.wait_equal()
        assert replica.name in admin.get(through, promotion(replica)).text
        assert not replica.is_primary()
        reply = admin.post(through, promotion(replica))
        assert (reply.status, reply.get("Location")) == (302, CLUSTER), reply.text
        assert replica.is_primary()
        text = admin.get(through, f"{CLUSTER}?status").text
        assert f"{replica.name} is the primary." in text
        assert f"{replica.name} is the primary now." in text
    assert count_recent_actions() == min(before + 4, 10), "the admin shows up to 10"


@pytest.mark.exhaustive
def test_refusals(pair: Cluster, admin: Visitor) -> None:
    """The node lags, then it does not answer, and then it stops, so that the other node has no majority."""
    primary, replica = pair.primary, pair.replica
    with closing(sqlite3.connect(f"file:{replica.database()}?mode=ro", uri=True)) as connection:
        # LiteFS applies no transactions while one reads.
        connection.execute("BEGIN")
        connection.execute("SELECT count(*) FROM django_admin_log").fetchone()
        reply = admin.post(replica, promotion(replica))
    assert (reply.status, primary.is_primary()) == (200, True)
    assert f"{DATABASE} is 1 transactions behind" in reply.text

    pair.wait_equal()
    with replica.paused("litefs"):
        reply = admin.post(primary, promotion(replica))
    assert (reply.status, primary.is_primary()) == (200, True)
    assert "did not answer within" in reply.text

    pair.wait_settled()
    assert replica.stop() == 0
    primary.wait_for(lambda: not primary.is_primary(), "it has lost its role")
    assert admin.get(primary, f"{CLUSTER}?status").status == 503
