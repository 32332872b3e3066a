"""Writes through the backend in the test's own process. The test needs `pytest.mark.django_db(databases=[])`."""

from contextlib import closing

from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.node import Node
from tests.support.project.models import Tag


def create_tags(node: Node, *names: str) -> None:
    with closing(open_connection(node)) as connection:
        for name in names:
            Tag.objects.using(connection.alias).create(name=name)


def assert_all_have(cluster: Cluster, *names: str) -> None:
    """Check that each running node gets exactly these tags."""
    cluster.wait_equal()
    for node in cluster.answering:
        assert node.tags() == list(names), node.name
