"""After its commit, a thread lets the next holder of the writer lock reach its own COMMIT first."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from django.db import transaction

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.writing import precedence
from litefs_django.db.backends.sqlite3.writing.confirmation import Commit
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
    monkeypatch.setattr(Commit, "wait_for_standby", lambda commit: (has_lock.wait(30), wait_for_standby(commit)))

    def write_next(work: Callable[[Any], object]) -> None:
        other = django_connection(node, name, alias="next", timeout=30)
        with suppress(LookupError), transaction.atomic(using=other.alias):
            has_lock.set()
            work(other)

    def run(work: Callable[[Any], object]) -> None:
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
    def work(other: Any) -> None:
        assert not has_returned.wait(0.2)
        if end == "rollback":
            raise LookupError
        if end == "commit":
            create(other, "next")

    monkeypatch.setattr(precedence, "_LIMIT", 600)
    take_turns(work)


def test_the_next_holder_may_wait_for_the_previous_one(take_turns: Any, has_returned: threading.Event) -> None:
    def work(other: Any) -> None:
        assert has_returned.wait(30)

    take_turns(work)
