"""Replicas that read all the time still apply transactions."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from litefs_django._litefs.system.node_file import NOT_WAITING
from tests.cluster.run.conftest import running_consul
from tests.cluster.run.connections import connection_to
from tests.cluster.run.nodes import SupervisedNode, elected_nodes, primary_of, raft_nodes, static_nodes, wait_equal

pytestmark = [pytest.mark.cluster, pytest.mark.django_db(databases=[])]

READERS = 4
READ = """
import time
import django; django.setup()
from django.contrib.auth.models import Group
from django.db import transaction
list(Group.objects.all())
print("reading", flush=True)
while True:
    with transaction.atomic():
        Group.objects.count()
        time.sleep(0.02)
"""

LEASES = {"static": partial(static_nodes, 2), "raft": partial(raft_nodes, 3)}


@pytest.fixture(params=LEASES)
def nodes(request: pytest.FixtureRequest, tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    with running(LEASES[request.param](tmp_path, litefs_binary)) as nodes:
        yield nodes


@contextmanager
def running(nodes: list[SupervisedNode]) -> Iterator[list[SupervisedNode]]:
    """Run the nodes with their application servers."""
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(node)
            node.start("--migrate")
        for node in nodes:
            node.wait_for_line("app | ")
        yield nodes


@contextmanager
def reading(node: SupervisedNode) -> Iterator[None]:
    """Processes that read from the node without a pause."""
    command = [sys.executable, "-c", READ]
    readers = [node.popen(command, stdout=subprocess.PIPE) for _ in range(READERS)]
    try:
        for reader in readers:
            assert reader.stdout is not None
            assert reader.stdout.readline() == "reading\n"
        yield
        assert [reader.poll() for reader in readers] == [None] * READERS
    finally:
        for reader in readers:
            reader.kill()
            reader.communicate()


def check_busy_replica(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes)
    replica = next(node for node in nodes if node is not primary)
    replica.wait_for(lambda: replica.node_file.waiting_since() == NOT_WAITING, "the transactions are followed")
    with closing(connection_to(primary)) as connection, reading(replica):
        for number in range(20):
            Group.objects.using(connection.alias).create(name=str(number))
            wait_equal([primary, replica])
    replica.wait_for(lambda: replica.node_file.waiting_since() == NOT_WAITING, "no transaction waits")


@pytest.mark.slow
@pytest.mark.ci_variants("raft")
def test_busy_replica(nodes: list[SupervisedNode]) -> None:
    check_busy_replica(nodes)


@pytest.mark.consul
def test_busy_replica_with_consul(tmp_path: Path, litefs_binary: Path, consul_binary: Path) -> None:
    with (
        running_consul(tmp_path, consul_binary) as lease,
        running(elected_nodes(2, tmp_path, litefs_binary, lease)) as nodes,
    ):
        check_busy_replica(nodes)


@pytest.mark.slow
@pytest.mark.ci_variants("raft")
def test_transaction_that_waits(nodes: list[SupervisedNode]) -> None:
    """Readers can see in the node file that a transaction waits for them."""
    primary = primary_of(nodes)
    replica = next(node for node in nodes if node is not primary)
    replica.wait_for(lambda: replica.node_file.waiting_since() == NOT_WAITING, "the transactions are followed")
    with closing(connection_to(primary)) as writer, closing(connection_to(replica)) as reader:
        with transaction.atomic(using=reader.alias):
            Group.objects.using(reader.alias).count()
            Group.objects.using(writer.alias).create(name="waits")
            replica.wait_for(lambda: replica.node_file.waiting_since() > NOT_WAITING, "the transaction waits")
            assert not Group.objects.using(reader.alias).exists()
        wait_equal([primary, replica])
        replica.wait_for(lambda: replica.node_file.waiting_since() == NOT_WAITING, "no transaction waits")
        assert Group.objects.using(reader.alias).exists()


@pytest.mark.slow
@pytest.mark.ci_variants("raft")
def test_litefs_restarts(nodes: list[SupervisedNode]) -> None:
    """LiteFS applies transactions before the supervisor can follow its events again."""
    primary = primary_of(nodes)
    replica = next(node for node in nodes if node is not primary)
    with closing(connection_to(primary)) as writer:
        for number in range(3):
            replica.litefs_process().kill()
            replica.wait_for(lambda: not replica.is_up(), "LiteFS is down")
            Group.objects.using(writer.alias).create(name=str(number))
            replica.wait_for(replica.is_up, "LiteFS is up")
            wait_equal([primary, replica])
            replica.wait_for(lambda: replica.node_file.waiting_since() == NOT_WAITING, "no transaction waits")
