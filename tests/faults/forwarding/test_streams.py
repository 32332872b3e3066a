"""Streams through a replica while the primary changes."""

import time
from contextlib import closing
from http.client import IncompleteRead

import pytest

from litefs_django.forwarding.wire.slow_responses import OLD_PRIMARY_TIMEOUT
from tests.support.fixtures import MakeCluster
from tests.support.pages import add_author
from tests.support.variants import exhaustive
from tests.support.verdicts import check_duration


@pytest.mark.parametrize("server", ["asgi", exhaustive("wsgi")])
def test_a_stream_ends_only_when_its_primary_is_gone(start_cluster: MakeCluster, server: str) -> None:
    cluster = start_cluster(network=True, server=server, django={"PAGES": "all", "ALLOWED_HOSTS": ["*"]})
    replica, successor = cluster.replicas
    with closing(replica.connect()) as connection:
        connection.request("GET", "/events/?name=planned")
        with connection.getresponse() as response:
            assert response.read1() == b"data: first\n\n"
            cluster.promote(successor)
            time.sleep(OLD_PRIMARY_TIMEOUT + 1)  # the length of the silence
            assert add_author(successor, "go planned").status == 200
            assert response.read() == b"data: second\n\n"

    with closing(replica.connect()) as connection:
        connection.request("GET", "/events/?name=cut")
        with connection.getresponse() as response:
            assert response.read1() == b"data: first\n\n"
            assert successor.is_primary()
            cluster.network.limit(cluster.host(successor), 0)
            began = time.monotonic()
            with pytest.raises((IncompleteRead, ConnectionError)):
                response.read()
            check_duration(time.monotonic() - began, below=10)
