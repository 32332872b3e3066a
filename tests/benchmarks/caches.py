"""Cache entries that stay old after the data has changed.

Clients change articles on the primary. Two clients change each article at about the same time. Others read these
articles on all nodes, through a cache. `old` is the number of entries that differ from the database when all nodes have
the same data again.

With "deleted", the site deletes an entry after its article has changed, as usual. This shows that the program finds old
entries. With "versioned", the key of an entry contains the time of the last change (docs/howto/caches.md).

Needs Redis (Debian's package redis-server). LITEFS_BENCH_CHANGES sets the number of changes.
"""

import json
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.request import urlopen

from tests.benchmarks.redis_server import redis_problem, running_redis
from tests.benchmarks.sides import new_cluster
from tests.support.cluster import Cluster

CHANGES = int(os.environ.get("LITEFS_BENCH_CHANGES", "5000"))
WRITERS = 4
ON_A_PAGE = 10  # as in caches_urls.py
# The cache, and whether its keys contain a version.
CASES = [("redis", False), ("redis", True), ("database", False), ("database", True), ("default", True)]


def run() -> list[dict[str, Any]]:
    """One row for each case."""
    if problem := redis_problem():
        raise SystemExit(problem)
    with new_cluster(server="gunicorn") as cluster, running_redis(cluster.directory, "--save", "") as redis:
        for node in cluster.nodes:
            node.django |= _settings(redis)
        cluster.start()
        cluster.primary.succeed("migrate", "--run-syncdb")
        return [_measure(cluster, cache, has_version=has_version) for cache, has_version in CASES]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["cache", "entries are", "changes", "pages read", "old"]]
    for row in figures:
        old = f"{row['old']}" + (f" ({row['target']})" if row["target"] is not None else "")
        lines.append([row["cache"], row["entries"], str(row["changes"]), str(row["pages"]), old])
    return lines


def _settings(redis: str) -> dict[str, Any]:
    backends = "django.core.cache.backends"
    options = {"MAX_ENTRIES": 1_000_000}  # entries must not disappear before they are checked
    return {
        "MORE_APPS": ["tests.benchmarks"],
        "MIDDLEWARE": ["litefs_django.middleware.LiteFSMiddleware"],
        "ROOT_URLCONF": "tests.benchmarks.caches_urls",
        "CACHES": {
            "default": {"BACKEND": f"{backends}.locmem.LocMemCache", "OPTIONS": options},
            "database": {"BACKEND": f"{backends}.db.DatabaseCache", "LOCATION": "cache_table", "OPTIONS": options},
            "redis": {"BACKEND": f"{backends}.redis.RedisCache", "LOCATION": redis},
        },
    }


def _measure(cluster: Cluster, cache: str, *, has_version: bool) -> dict[str, Any]:
    began = time.monotonic()
    first, urls = cluster.primary.url, [node.url for node in cluster.nodes]
    pks = _request(f"{first}/create/?count={CHANGES // 2}")["pks"]
    cluster.wait_equal()
    case = f"{cache}/{has_version:d}"
    current, pages = pks[0], 0
    stopping = threading.Event()

    def change(pk: int) -> None:
        nonlocal current
        current = pk
        _request(f"{first}/change/{case}/{pk}/", b"")

    def read(url: str) -> None:
        nonlocal pages
        while not stopping.is_set():
            _request(f"{url}/read/{case}/{current}/")
            pages += 1

    with ThreadPoolExecutor() as readers, ThreadPoolExecutor(WRITERS) as writers:
        reading = [readers.submit(read, url) for url in urls]
        try:
            list(writers.map(change, [pk for pk in pks[::ON_A_PAGE] for _ in range(2)]))
        finally:
            stopping.set()
        for reader in reading:
            reader.result()
    cluster.wait_equal()
    compared = [_request(f"{url}/compare/{case}/{pks[0]}/") for url in urls]
    assert any(node["right"] for node in compared), "no entry was left to compare"
    print(f"{case}: {time.monotonic() - began:.0f} s", file=sys.stderr)
    return {
        "cache": cache,
        "entries": "versioned" if has_version else "deleted",
        "changes": CHANGES,
        "pages": pages,
        "old": len({pk for node in compared for pk in node["old"]}),
        "target": 0 if has_version else None,
    }


def _request(url: str, body: bytes | None = None) -> Any:
    with urlopen(url, body, timeout=60) as response:
        return json.load(response)
