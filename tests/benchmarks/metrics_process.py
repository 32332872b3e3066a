"""The process that metrics.py measures: it prints one row for each page."""

from __future__ import annotations

import io
import itertools
import json
import sys
import time
from collections.abc import Callable
from statistics import median
from typing import Any

ROUNDS = 50
SIZE = 10  # pages per batch
PAGES = {"reads": ("GET", "/has/?name=ada", ""), "writes": ("POST", "/post/", "name={}")}


class _NullMetric:
    """A metric that records nothing."""

    def labels(self, *values: str) -> _NullMetric:
        return self

    def inc(self) -> None:
        pass

    def observe(self, seconds: float) -> None:
        pass


def _serve(handler: Callable[..., Any], method: str, target: str, body: bytes) -> None:
    path, _, query = target.partition("?")
    environ = {
        "REQUEST_METHOD": method,
        "PATH_INFO": path,
        "QUERY_STRING": query,
        "SERVER_NAME": "127.0.0.1",
        "SERVER_PORT": "80",
        "CONTENT_TYPE": "application/x-www-form-urlencoded",
        "CONTENT_LENGTH": str(len(body)),
        "wsgi.input": io.BytesIO(body),
        "wsgi.url_scheme": "http",
    }
    response = handler(environ, lambda status, headers: None)
    assert response.status_code == 200, response.content
    response.close()


def _measure() -> list[dict[str, Any]]:
    from django.core.wsgi import get_wsgi_application

    handler = get_wsgi_application()
    from django.db import connection

    from litefs_django import metrics

    connection.ensure_connection()
    wrappers = list(connection.execute_wrappers)
    recorded = {name: metric for name, metric in vars(metrics).items() if hasattr(metric, "collect") and name.islower()}

    def switch(*, is_on: bool) -> None:
        connection.execute_wrappers[:] = wrappers if is_on else []
        vars(metrics).update(recorded if is_on else dict.fromkeys(recorded, _NullMetric()))

    figures = []
    names = itertools.count()
    for name, (method, target, body) in PAGES.items():
        times: dict[bool, list[float]] = {True: [], False: []}
        for number in range(-5, ROUNDS):
            for is_on in (True, False, False, True):
                switch(is_on=is_on)
                began = time.process_time()
                for _ in range(SIZE):
                    _serve(handler, method, target, body.format(next(names)).encode())
                if number >= 0:
                    times[is_on].append((time.process_time() - began) / SIZE * 1000)
        on, off = median(times[True]), median(times[False])
        figures.append({"page": name, "with_ms": on, "without_ms": off, "ratio": on / off})
    return figures


if __name__ == "__main__":
    json.dump(_measure(), sys.stdout)
