"""Response times of the example's pages on LiteFS, on a plain SQLite file and with PostgreSQL.

Each side has a process of its own, which serves pages without a web server. They take turns in small batches, so that
other load on the machine affects all of them. Under WSGI connections are persistent, under ASGI each request opens
one. The site is quiet first: nothing has been written since the processes were started.

- LITEFS_BENCH_ROUNDS: the number of each side's turns in each start
- LITEFS_BENCH_LAST_RELEASE=1: adds a side with the last release
"""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from litefs_django import conf
from tests.benchmarks.postgresql import postgresql
from tests.benchmarks.sides import RELEASE, cluster
from tests.released import unpack
from tests.support.machine import ROOT

STARTS = 5  # of each process, because some are 5% slower than others until they end
ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "10"))  # for each start, on a quiet site and again after a write
BATCH = 4  # pages
PLAIN, PRIMARY, REPLICA, POSTGRESQL = "plain SQLite file", "LiteFS, primary", "LiteFS, replica", "PostgreSQL"
PAGES = ("/2/", "/20/", "/20-ATOMIC_REQUESTS/", "/20-atomic/")
QUIET, WRITTEN = "quiet", "written"
MAXIMUM = dict(zip(PAGES, (1.1, 1.12, 1.15, 1.15), strict=True))


class _Side:
    """A process that serves pages with one of the databases."""

    def __init__(self, site: dict[str, Any], interface: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.benchmarks.pages_process", interface],
            env=_environment(site, CONN_MAX_AGE=None if interface == "wsgi" else 0),
            cwd=site.get("code", ROOT),  # Python imports litefs_django from there
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def send(self, command: str) -> str:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{command}\n")
        self._process.stdin.flush()
        return self._process.stdout.readline()

    def close(self) -> None:
        self._process.communicate()


def run() -> list[dict[str, Any]]:
    """One row for each interface, page, kind of site and side. Times are of one page, in ms."""
    with _sites() as sites:
        return [row for interface in ("wsgi", "asgi") for row in _compare(interface, sites)]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["interface", "queries", "site", "database", "median ms", "ratio", "target", "p25 ratio"]]
    for row in figures:
        measured = f"{row['median_ms']:.3f}", f"{row['ratio']:.3f}", f"<= {row['target']}" if row["target"] else ""
        lines.append(
            [row["interface"], row["page"].strip("/"), row["site"], row["side"], *measured, f"{row['p25_ratio']:.3f}"]
        )
    return lines


@contextmanager
def _sites() -> Iterator[dict[str, dict[str, Any]]]:
    """Yield the settings of each side, with filled databases."""
    with (
        cluster() as nodes,
        postgresql() as server,
        tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory,
    ):
        on_litefs = {"ENGINE": conf.ENGINE, "NAME": "board.sqlite3"}
        plain = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{directory}/db.sqlite3"}
        sites: dict[str, dict[str, Any]] = {
            PLAIN: {"database": plain, "litefs": {"ENABLED": False}},
            PRIMARY: {"database": on_litefs, "litefs": nodes.primary.litefs},
            REPLICA: {"database": on_litefs, "litefs": nodes.replica.litefs},
        }
        if server is not None:
            sites[POSTGRESQL] = {"database": server, "litefs": {"ENABLED": False}}
        for name, site in sites.items():
            if name != REPLICA:
                fill = [sys.executable, "-m", "tests.benchmarks.pages_process", "fill"]
                subprocess.run(fill, env=_environment(site), cwd=ROOT, check=True)
        nodes.wait_equal("board.sqlite3")
        if RELEASE:
            sites[f"{RELEASE}, primary"] = sites[PRIMARY] | {"code": str(unpack(RELEASE, Path(directory, "released")))}
        yield sites


def _environment(site: dict[str, Any], **database: Any) -> dict[str, str]:
    return {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "tests.benchmarks.pages_settings",
        "LITEFS_BENCH_SITE": json.dumps({**site, "database": site["database"] | database}),
        "PYTHONPATH": f"{ROOT}:{ROOT / 'example_project'}",
    }


def _compare(interface: str, sites: dict[str, dict[str, Any]]) -> Iterator[dict[str, Any]]:
    times: dict[tuple[str, str], dict[str, list[float]]] = {
        (path, site): {name: [] for name in sites} for path in PAGES for site in (QUIET, WRITTEN)
    }
    for _ in range(STARTS):
        with _sides(interface, sites) as sides:
            for site in (QUIET, WRITTEN):
                if site == WRITTEN:
                    _write(sides)
                for path in PAGES:
                    _take_turns(path, sides, times[path, site])
    for (path, site), each in times.items():
        medians = {name: median(taken) for name, taken in each.items()}
        for name, middle in medians.items():
            yield {
                "interface": interface,
                "page": path,
                "site": site,
                "side": name,
                "median_ms": middle,
                "ratio": middle / medians[PLAIN],
                "p25_ratio": quantiles(each[name], n=4)[0] / quantiles(each[PLAIN], n=4)[0],
                "target": MAXIMUM[path] if name in (PRIMARY, REPLICA) else None,
            }


@contextmanager
def _sides(interface: str, sites: dict[str, dict[str, Any]]) -> Iterator[dict[str, _Side]]:
    _remove_wal(sites[PRIMARY])
    with ExitStack() as stack:
        sides = {}
        for name, site in sites.items():
            sides[name] = side = _Side(site, interface)
            stack.callback(side.close)
            side.send("/2/ 2")  # the first page does not keep its connection
        yield sides


def _remove_wal(site: dict[str, Any]) -> None:
    """Close a connection while no other is open, as most management commands do. SQLite removes the WAL then."""
    with closing(sqlite3.connect(Path(site["litefs"]["MOUNT_PATH"], site["database"]["NAME"]))) as connection:
        connection.execute("SELECT 1 FROM sqlite_master").fetchone()


def _write(sides: dict[str, _Side]) -> None:
    for name, side in sides.items():
        if name != REPLICA:
            side.send("write")


def _take_turns(path: str, sides: dict[str, _Side], times: dict[str, list[float]]) -> None:
    for number in range(-5, ROUNDS):
        for name, side in sides.items():
            took = float(side.send(f"{path} {BATCH}"))
            if number >= 0:
                times[name].append(took)
