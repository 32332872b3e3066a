"""After its commit, a thread lets the next holder of the writer lock reach its own COMMIT first."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.db import transaction

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.writing import precedence
from litefs_django.db.backends.sqlite3.writing.confirmation import Commit
from litefs_django.db.backends.sqlite3.writing.write_locks import WriteLocks
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.library import create
from tests.support.locks import assert_free
from tests.support.node import Node


@pytest.fixture
def node(shared_pair: Cluster) -> Node:
    return shared_pair.nodes[0]


@pytest.fixture
def has_returned() -> threading.Event:
    """Set when the first block has ended."""
    return threading.Event()


@pytest.fixture
def take_turns(
    connection: DatabaseWrapper,
    node: Node,
    name: str,
    django_connection: DjangoConnections,
    has_returned: threading.Event,
    monkeypatch: pytest.MonkeyPatch,
) -> Callable[[Callable[[Any], object]], None]:
    """Return a function that commits a block. Before that ends, another thread calls its argument in the next block."""
    has_lock = threading.Event()
    wait_for_standby = Commit.wait_for_standby

    def write_next(work: Callable[[Any], object]) -> None:
        other = django_connection(node, name, alias="next", timeout=30)
        with suppress(LookupError), transaction.atomic(using=other.alias):
            has_lock.set()
            work(other)

    def run(work: Callable[[Any], object]) -> None:
        monkeypatch.setattr(Commit, "wait_for_standby", lambda commit: (has_lock.wait(30), wait_for_standby(commit)))
        with ThreadPoolExecutor(1) as pool:
            with transaction.atomic(using=connection.alias):
                create(connection)
                following = pool.submit(write_next, work)
            has_returned.set()
        following.result()
        assert_free(connection)

    return run


@pytest.mark.timeout(60)
@pytest.mark.parametrize("end", ["commit", "commit without a write", "rollback"])
def test_the_next_holder_goes_first(
    take_turns: Any, has_returned: threading.Event, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    def release(other: Any) -> None:
        is_in_time = has_returned.wait(10)
        WriteLocks.release_writer_lock(other.connection.transaction.locks)
        assert is_in_time

    def work(other: Any) -> None:
        assert not has_returned.wait(0.2)
        if end == "rollback":
            raise LookupError
        if end == "commit":
            create(other, "next")
            # The previous holder must continue during this COMMIT.
            monkeypatch.setattr(other.connection.transaction.locks, "release_writer_lock", partial(release, other))

    monkeypatch.setattr(precedence, "_LIMIT", 600)
    take_turns(work)


def test_the_next_holder_may_wait_for_the_previous_one(take_turns: Any, has_returned: threading.Event) -> None:
    def work(other: Any) -> None:
        assert has_returned.wait(30)

    take_turns(work)


@pytest.mark.timeout(60)
def test_the_holder_of_another_database_does_not_wait(
    take_turns: Any,
    has_returned: threading.Event,
    node: Node,
    name: str,
    django_connection: DjangoConnections,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def work(other: Any) -> None:
        assert has_returned.wait(10)

    monkeypatch.setattr(precedence, "_LIMIT", 600)
    with transaction.atomic(using=django_connection(node, f"outer-{name}", alias="outer").alias):
        take_turns(work)


@pytest.mark.timeout(60)
def test_all_threads_that_wait_continue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(precedence, "_LIMIT", 600)
    monkeypatch.setattr(precedence, "_current", {})
    holder = precedence.Precedence(tmp_path)
    with ThreadPoolExecutor(3) as pool:
        waiting = [pool.submit(precedence.give_way, tmp_path) for _ in range(3)]
        assert not wait(waiting, 0.2).done
        holder.end()
        assert not wait(waiting, 30).not_done
