"""LiteFS's own locks, and those that it keeps by mistake, stop neither writes nor replication."""

import fcntl
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from threading import Event

import pytest

from litefs_django.db.backends.sqlite3.watcher import Watcher
from tests.support.connections import DjangoConnections
from tests.support.library import (
    Statement,
    create,
    create_in_atomic,
    in_atomic,
    make_library,
    new_names,
    query,
    selected,
)
from tests.support.node import DATABASE, Node

# Holds the last of the four read locks, as a reader does that has found the others taken.
LAST_READER = """
import fcntl, sys
index = open(sys.argv[1], "rb")
fcntl.lockf(index, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 127)
print(flush=True)
sys.stdin.read()
"""


@contextmanager
def request(node: Node, path: str) -> Iterator[HTTPResponse]:
    with closing(HTTPConnection("127.0.0.1", node.litefs["HTTP_PORT"], timeout=30)) as litefs:
        litefs.request("GET", path)
        with litefs.getresponse() as response:
            yield response


def read_locks(node: Node) -> list[str]:
    with request(node, "/debug/vars") as response:
        locks = json.load(response)["store"]["dbs"][DATABASE]["locks"]
    return [locks[f"read{number}"] for number in range(1, 5)]


@pytest.mark.slow
@pytest.mark.parametrize("write", [create, create_in_atomic])
def test_the_first_write_during_a_copy(node: Node, django_connection: DjangoConnections, write: Statement) -> None:
    connection = django_connection(node)
    make_library(connection)
    query(connection, "CREATE TABLE large AS SELECT zeroblob(8000000)")  # more than the sockets can buffer
    node.empty_wal()
    before = (node.data / "dbs" / DATABASE / "database").read_bytes()
    with request(node, f"/export?name={DATABASE}") as copy:
        assert read_locks(node) == ["shared"] * 4
        write(connection)
        assert new_names(django_connection(node, alias="new")) == {"new"}
        assert read_locks(node) == ["shared"] * 4
        assert copy.read() == before


@pytest.mark.parametrize("sql", ["DELETE FROM cluster_tag", "PRAGMA wal_checkpoint(TRUNCATE)"])
def test_stray_locks_are_released(
    node: Node, django_connection: DjangoConnections, sql: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = django_connection(node, timeout=0.05)
    make_library(connection)
    query(connection, "PRAGMA wal_checkpoint")
    command = [sys.executable, "-c", LAST_READER, os.fspath(node.database(f"{DATABASE}-shm"))]
    with monkeypatch.context() as patched:
        patched.setattr(Watcher, "check", lambda watcher: None)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
            assert reader.stdout is not None
            assert reader.stdout.readline()
            query(connection, sql)
        cursor = selected(connection)
        before = read_locks(node)
        assert "exclusive" in before
    node.wait_for(lambda: "exclusive" not in read_locks(node), "the locks are released", timeout=30)
    assert read_locks(node).count("shared") == before.count("shared")
    cursor.close()
    node.empty_wal()


def test_stray_locks_while_writers_queue(node: Node, django_connection: DjangoConnections) -> None:
    is_done = Event()

    def write() -> None:
        own = django_connection(node)
        while not is_done.is_set():
            in_atomic(own, lambda _: is_done.wait(0.02))

    connection = django_connection(node)
    make_library(connection)
    fcntl.lockf(connection.connection.transaction.wal_index.find_index(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 126)
    with ThreadPoolExecutor(3) as pool:
        writers = [pool.submit(write) for _ in range(3)]
        try:
            node.wait_for(lambda: "exclusive" not in read_locks(node), "the lock is released", timeout=30)
        finally:
            is_done.set()
    for writer in writers:
        writer.result()
