"""django-prometheus's metrics of queries (django_db_*), for databases with our ENGINE.

The database backends of django-prometheus replace the cursor class, which would bypass our checks of each write. Errors
of the metrics are ignored, as in `litefs_django.metrics`.
"""

import time
from collections.abc import Callable, Sized
from functools import partial
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django_prometheus import db

from litefs_django import metrics
from litefs_django.conf import site_conf


class QueryMetrics:
    """Counts and times the statements of one connection, as an execute wrapper."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._labels = connection.alias, connection.vendor
        self._executed = db.execute_total.labels(*self._labels)
        self._executed_many = db.execute_many_total.labels(*self._labels)
        self._durations = db.query_duration_seconds.labels(*self._labels)

    def __call__(self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: dict[str, Any]) -> Any:
        began = time.perf_counter()
        try:
            return execute(sql, params, many, context)
        except Exception as error:
            metrics.increment(db.errors_total, *self._labels, type(error).__name__)
            raise
        finally:
            metrics.update(partial(self._count, time.perf_counter() - began, params, many))

    def _count(self, seconds: float, params: Any, many: bool) -> None:
        self._durations.observe(seconds)
        count = len(params) if many and isinstance(params, Sized) else 1
        self._executed.inc(count)
        if many:
            self._executed_many.inc(count)


def observe_connection(connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
    if site_conf.uses_litefs(connection.settings_dict):
        metrics.update(partial(_observe, connection))


def _observe(connection: BaseDatabaseWrapper) -> None:
    db.connections_total.labels(connection.alias, connection.vendor).inc()
    if not any(isinstance(wrapper, QueryMetrics) for wrapper in connection.execute_wrappers):
        # First, because connection.execute_wrapper() removes the last one when its block ends.
        connection.execute_wrappers.insert(0, QueryMetrics(connection))


connection_created.connect(observe_connection)
