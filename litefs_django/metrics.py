"""Metrics of each process, in the default registry of prometheus_client. Without this package, they do nothing.

The metrics of the node are in `monitoring/node_metrics.py`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self

from litefs_django.system.metric_locks import release_abandoned_locks

if TYPE_CHECKING:
    from prometheus_client import Counter, Histogram
else:
    try:
        from prometheus_client import Counter, Histogram
    except ImportError:

        class _Unavailable:
            def __init__(self, *args: Any, **kwargs: Any) -> None:
                pass

            def labels(self, *values: str) -> Self:
                return self

            def inc(self) -> None:
                pass

            def observe(self, seconds: float) -> None:
                pass

        Counter = Histogram = _Unavailable

_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)

refused_writes = Counter(
    "litefs_django_refused_writes_total",
    "Writes that a replica rejected (NotPrimaryError), including those of requests that were then forwarded.",
    ["alias"],
)
writer_lock_wait = Histogram(
    "litefs_django_writer_lock_wait_seconds",
    "Time that a write waited for the writer lock, even if it timed out.",
    ["alias"],
    buckets=_BUCKETS,
)
commit_duration = Histogram(
    "litefs_django_commit_duration_seconds",
    "Duration of confirmed commits. In autocommit mode it includes the statement.",
    ["alias"],
    buckets=_BUCKETS,
)
group_size = Histogram(
    "litefs_django_commit_group_size",
    "Transactions that shared one commit.",
    ["alias"],
    buckets=(1, 2, 4, 8, 16, 32, 64),
)
unknown_commits = Counter(
    "litefs_django_unknown_commits_total",
    "Commits with an unknown outcome (CommitOutcomeUnknown).",
    ["alias"],
)
forwarded_requests = Histogram(
    "litefs_django_forwarded_request_duration_seconds",
    "Duration of each attempt to forward a request, until the response began. "
    "The result is answered, refused, unreachable or connection_lost.",
    ["result"],
    buckets=_BUCKETS,
)
read_your_writes_wait = Histogram(
    "litefs_django_read_your_writes_wait_seconds",
    "Time that a request waited until this node had received its browser's writes.",
    buckets=_BUCKETS,
)
refused_requests = Counter(
    "litefs_django_refused_requests_total",
    "Requests that a worker refused before they ran. The reason is overloaded, too_large, too_slow or disk_full.",
    ["reason"],
)
queue_wait = Histogram(
    "litefs_django_queue_wait_seconds",
    "Time that a request waited in a worker's queue, even if it was then refused.",
    buckets=_BUCKETS,
)


# The functions below ignore errors, because a metric must not fail a write or replace its error. For example, the
# directory of prometheus_client may be missing.


def increment(counter: Counter, *labels: str) -> None:
    update(lambda: counter.labels(*labels).inc())


def observe_duration(histogram: Histogram, began: float, *labels: str) -> None:
    """Add the time since `began`, a value of time.monotonic(), to a histogram."""
    observe(histogram, time.monotonic() - began, *labels)


def observe(histogram: Histogram, value: float, *labels: str) -> None:
    if labels:
        update(lambda: histogram.labels(*labels).observe(value))
    else:
        update(lambda: histogram.observe(value))


def update(change: Callable[[], None]) -> None:
    """Call `change`, which updates a metric, and ignore its errors."""
    try:
        change()
    except BaseException as error:
        release_abandoned_locks(error)
        if not isinstance(error, Exception):
            raise


def create_series(aliases: Iterable[str]) -> None:
    """Create all metrics with their labels, before the first write.

    With several processes, prometheus_client writes to a mapped file. If that needs a new page while the file system is
    full, Linux kills the process (SIGBUS), even between a commit and its response.
    """
    with suppress(Exception):
        for alias in aliases:
            for metric in (refused_writes, writer_lock_wait, commit_duration, group_size, unknown_commits):
                metric.labels(alias)
        for result in ("answered", "refused", "unreachable", "connection_lost"):
            forwarded_requests.labels(result)


def create_server_series(reasons: Iterable[str]) -> None:
    with suppress(Exception):
        for reason in reasons:
            refused_requests.labels(reason)
