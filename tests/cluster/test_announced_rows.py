"""A consumer on a replica finds the row that a message announces, also beside a long read."""

import sqlite3
from contextlib import closing

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import StartPython

CONSUMER = """
import asyncio, time
from asgiref.sync import sync_to_async
from django.core.signals import request_started
from django.db import connection, transaction
from litefs_django.node import waiting_since
from tests.support.project.models import Tag

def exists():
    return Tag.objects.filter(name="announced").exists()

def beside_own_read():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1 FROM sqlite_master")
        print("reading", flush=True)
        while waiting_since() is None:
            time.sleep(0.01)
        return exists()

async def consume():
    print(await sync_to_async(beside_own_read)(), flush=True)
    plain, atomic = (sync_to_async(it, thread_sensitive=False)() for it in (exists, transaction.atomic(exists)))
    print(*await asyncio.gather(plain, atomic, asyncio.to_thread(report_waiting)), flush=True)

def report_waiting():
    time.sleep(0.5)
    print(exists(), flush=True)  # a plain thread does not wait

request_started.send(None)  # this process is a server
asyncio.run(consume())
"""


@pytest.mark.parametrize("has_been_primary", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_consumer_waits_for_a_received_row(
    cluster: Cluster, start_python: StartPython, has_been_primary: bool
) -> None:
    primary, replica = cluster.primary, cluster.replica
    if has_been_primary:
        # The primary no longer waits for its earlier successor, so that node must cancel no read.
        cluster.promote(replica)
        cluster.promote(primary)
    with closing(sqlite3.connect(f"file:{replica.database()}?mode=ro", uri=True, isolation_level=None)) as report:
        report.execute("BEGIN")
        report.execute("SELECT * FROM cluster_tag").fetchall()
        consumer = start_python(replica, CONSUMER)
        assert consumer.stdout is not None
        assert consumer.stdout.readline() == "reading\n", consumer.communicate()
        primary.tag("announced")
        assert [consumer.stdout.readline() for _ in range(2)] == ["False\n"] * 2
    assert consumer.communicate() == ("True True None\n", "")
