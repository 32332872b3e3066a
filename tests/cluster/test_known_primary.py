"""A replica knows a fixed primary from its settings, also when LiteFS names none."""

import socket

import pytest

from litefs_django.exceptions import NotPrimaryError
from tests.support.connections import DjangoConnections
from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.pages import ran_on

pytestmark = pytest.mark.exhaustive


def test_the_error_names_a_primary_that_is_down(
    start_cluster: MakeCluster, django_connection: DjangoConnections
) -> None:
    primary, replica = start_cluster(2, election="static").nodes
    connection = django_connection(replica)
    connection.ensure_connection()
    primary.kill("all")
    replica.wait_for(lambda: replica.detector.primary_name() is None, "the primary is named no more")
    with pytest.raises(NotPrimaryError, match=r"The primary is 'node1', which does not answer\.") as caught:
        connection.cursor().execute("INSERT INTO cluster_tag (name) VALUES ('new')")
    assert caught.value.primary == primary.settings.cluster.this_node


def is_listening(node: Node) -> bool:
    with socket.socket() as client:
        return client.connect_ex((node.address, node.port)) == 0


def test_get_on_a_node_with_a_dead_mount(make_cluster: MakeCluster, server: str) -> None:
    site = make_cluster(2, election="static", server=server, django={"PAGES": "all"}, READS=["/authors/"])
    primary, replica = site.nodes
    site.start()
    assert ran_on(replica.fetch("GET", "/authors/")) == replica.name
    replica.kill("all")
    replica.start_server()
    replica.wait_for(lambda: is_listening(replica), "the server listens")
    assert ran_on(replica.fetch("GET", "/authors/")) == primary.name
    assert replica.fetch("GET", "/told/%0aLOG%20forged/?name=x&write=1").status == 200
    assert not any(line.startswith("LOG forged") for line in replica.logged())
