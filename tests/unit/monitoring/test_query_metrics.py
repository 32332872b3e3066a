"""Metrics of queries, with django-prometheus. With real nodes: tests/cluster/run/test_metrics.py."""

from collections.abc import Iterator
from typing import Any

import pytest
from django.db import connection as default_connection
from django.db.backends.base.base import BaseDatabaseWrapper

from litefs_django.system import metric_locks
from litefs_django.system.threads import run_in_thread
from tests.support.interrupts import Interrupter
from tests.unit.database import django_db_setup

__all__ = ["django_db_setup"]

pytest.importorskip("django_prometheus")
from litefs_django.monitoring.query_metrics import QueryMetrics, observe_connection

pytestmark = pytest.mark.django_db


@pytest.fixture
def connection() -> Iterator[BaseDatabaseWrapper]:
    """A connection that is not open yet."""
    new = default_connection.copy()
    yield new
    BaseDatabaseWrapper.close(new)  # the backend's own method keeps in-memory databases open


def test_other_wrapper_is_removed(connection: BaseDatabaseWrapper) -> None:
    """Django removes the last wrapper, even if the block has opened the connection."""

    def block(*args: Any) -> None:
        raise AssertionError

    with connection.execute_wrapper(block):
        connection.ensure_connection()
    assert [type(wrapper) for wrapper in connection.execute_wrappers] == [QueryMetrics]


def test_error_in_a_metric(connection: BaseDatabaseWrapper, monkeypatch: pytest.MonkeyPatch) -> None:
    connection.ensure_connection()
    monkeypatch.setattr(connection.execute_wrappers[0], "_durations", None)
    assert connection.cursor().execute("SELECT 1").fetchone() == (1,)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # in a generator that is closed
def test_a_signal_leaves_no_lock_of_a_metric_taken(
    connection: BaseDatabaseWrapper, monkeypatch: pytest.MonkeyPatch
) -> None:
    def work() -> None:
        observe_connection(connection)
        connection.execute_wrappers[0](lambda *_: None, "", [], True, {})

    monkeypatch.setattr(metric_locks, "_ABANDONED", 0.02)
    work()
    interrupter = Interrupter(TimeoutError, depth=3)
    for _ in interrupter.points():
        interrupter.run(work)
        with interrupter.naming_the_point():
            run_in_thread(work).result(timeout=10)
