"""Replicas that read all the time still apply transactions."""

import pytest
from django.db import transaction

from litefs_django.ipc.node_file import NOT_WAITING
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.fixtures import LONG_LEASE, MakeCluster, StartPython
from tests.support.project.models import Tag

READ = """
import time
from django.db import transaction
from tests.support.project.models import Tag
list(Tag.objects.all())
print("reading", flush=True)
while True:
    with transaction.atomic():
        Tag.objects.count()
        time.sleep(0.02)
"""

pytestmark = pytest.mark.slow


@pytest.fixture
def pair(shared_cluster: MakeCluster) -> Cluster:
    cluster = shared_cluster(2, LEASE_TTL=LONG_LEASE)
    wait_until_applied(cluster)
    return cluster


def wait_until_applied(cluster: Cluster) -> None:
    cluster.wait_equal()
    cluster.wait_for(lambda: cluster.replica.node_file.waiting_since() == NOT_WAITING, "no transaction waits")


def test_busy_replica(pair: Cluster, django_connection: DjangoConnections, start_python: StartPython) -> None:
    writer = django_connection(pair.primary).alias
    readers = [start_python(pair.replica, READ) for _ in range(4)]
    for reader in readers:
        assert reader.stdout is not None
        assert reader.stdout.readline() == "reading\n"
    for number in range(20):
        Tag.objects.using(writer).create(name=str(number))
        pair.wait_equal()
    assert all(reader.poll() is None for reader in readers)
    wait_until_applied(pair)


def test_transaction_that_waits(pair: Cluster, django_connection: DjangoConnections) -> None:
    """Readers can see in the node file that a transaction waits for them."""
    replica = pair.replica
    writer, reader = django_connection(pair.primary).alias, django_connection(replica).alias
    with transaction.atomic(using=reader):
        Tag.objects.using(reader).count()
        Tag.objects.using(writer).create(name="waits")
        replica.wait_for(lambda: replica.node_file.waiting_since() > NOT_WAITING, "the transaction waits")
        assert not Tag.objects.using(reader).exists()
    wait_until_applied(pair)
    assert Tag.objects.using(reader).exists()


def test_litefs_restarts(pair: Cluster, django_connection: DjangoConnections) -> None:
    """LiteFS applies transactions before the supervisor can follow its events again."""
    writer, replica = django_connection(pair.primary).alias, pair.replica
    for number in range(3):
        with replica.remounting():
            replica.kill("litefs")
            Tag.objects.using(writer).create(name=str(number))
        wait_until_applied(pair)
