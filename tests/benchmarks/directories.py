"""Uploads in a shared directory, beside those of the last release.

Two clusters of three nodes under gunicorn take turns. A view on the primary stores each upload with a row, and the
view `serve` sends it from the primary and from a replica. The page looks for 60 thumbnails that exist. A download
through the mount is what nginx or `FileResponse(open(...))` does. Each figure is a median in milliseconds. The last
lines show the largest resident memory of the directories' process, and its use of a processor while the site is idle.
"""

import os
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any
from urllib.parse import urlencode

from litefs_django.deploy.node_settings import SHARED_STORAGE
from litefs_django.directories.database import NAME
from tests.benchmarks.sides import running
from tests.released import LAST
from tests.support.cluster import Cluster
from tests.support.node import Node

# Megabytes of a file, and the number of such files.
SIZES = {0.02: 60, 1.0: 20, 100.0: int(os.environ.get("LITEFS_BENCH_ROUNDS", "2"))}
THUMBNAILS = 60
PAGES = 30
IDLE = 10.0  # seconds
TARGET = 1

Times = dict[str, dict[Cluster, list[float]]]


def run() -> dict[str, list[float]]:
    with (
        running(**_options(), release=LAST) as old,
        running(**_options()) as new,
    ):
        times: Times = defaultdict(lambda: defaultdict(list))
        _measure_pages(times, old, new)
        for megabytes, count in SIZES.items():
            content = os.urandom(int(megabytes * 1e6))
            for _ in range(count):
                for site in (old, new):
                    _measure_file(times, site, f"{megabytes:g} MB", content)
        figures = {what: [median(sides[site]) * 1000 for site in (old, new)] for what, sides in times.items()}
        for site in (old, new):
            for what, value in _describe_processes(site).items():
                figures.setdefault(what, []).append(value)
        return figures


def table(figures: dict[str, list[float]]) -> list[list[str]]:
    lines = [["", LAST, "this version", f"ratio (at most {TARGET})"]]
    for what, (old, new) in figures.items():
        lines.append([what, f"{old:.1f}", f"{new:.1f}", f"{new / old:.2f}" if old else ""])
    return lines


def _options() -> dict[str, Any]:
    django = {"PAGES": "all", "MEDIA_URL": "/media/", "STORAGES": {"default": {"BACKEND": SHARED_STORAGE}}}
    return {"server": "gunicorn", "LEASE_TTL": 30, "shares_media": True, "django": django}


def _measure_pages(times: Times, *sites: Cluster) -> None:
    names = [f"cache/{number:02x}/{number * 7 % 256:02x}/thumbnail.jpg" for number in range(THUMBNAILS)]
    for site in sites:
        for name in names:
            _upload(site.primary, name, b"thumbnail")
        _wait_equal(site)
    query = urlencode({"name": names}, doseq=True)
    for _ in range(PAGES):
        for site in sites:
            for role in ("primary", "replica"):
                url = f"{getattr(site, role).url}/disk/count/?{query}"
                times[f"page with thumbnails, {role}"][site].append(_seconds(partial(_download, url)))


def _measure_file(times: Times, site: Cluster, size: str, content: bytes) -> None:
    primary, replica = site.primary, site.replica
    name = f"uploads/2027/{os.urandom(8).hex()}.bin"
    times[f"upload of {size}"][site].append(_seconds(partial(_upload, primary, name, content)))
    _wait_equal(site)
    for role, node in (("primary", primary), ("replica", replica)):
        times[f"download of {size}, {role}"][site].append(_seconds(partial(_download, f"{node.url}/media/{name}")))
    times[f"download of {size}, through the mount"][site].append(_seconds((replica.media / name).read_bytes))


def _wait_equal(site: Cluster) -> None:
    site.wait_equal("db.sqlite3", NAME)


def _upload(node: Node, name: str, content: bytes) -> None:
    reply = node.fetch("POST", f"/disk/upload/?name={name}", content, timeout=600)
    assert reply.text == name, reply


def _download(url: str) -> None:
    with urllib.request.urlopen(url, timeout=600) as response:
        while response.read(1 << 20):
            pass


def _seconds(function: Callable[[], object]) -> float:
    began = time.perf_counter()
    function()
    return time.perf_counter() - began


def _describe_processes(site: Cluster) -> dict[str, float]:
    (site.replica.media / "from a replica").write_bytes(os.urandom(5 << 20))
    processes = [process for node in site.nodes for process in node.processes("directories")]
    before = sum(sum(process.cpu_times()[:2]) for process in processes)
    time.sleep(IDLE)
    used = sum(sum(process.cpu_times()[:2]) for process in processes) - before
    peaks = [Path(f"/proc/{each.pid}/status").read_text().partition("VmHWM:")[2].split()[0] for each in processes]
    return {
        "memory in MB": max(map(int, peaks)) * 1024 / 1e6,
        "idle, ms of a processor per second": used / len(processes) / IDLE * 1000,
    }
