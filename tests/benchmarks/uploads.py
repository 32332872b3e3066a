"""Files in the database (`litefs_django.files`), and how long other visitors wait during uploads.

A client sends files of each size to the primary of three nodes under gunicorn. Meanwhile, another one writes a row 10
times per second; `row` is the time of such a request, `replica` the time from its response until a replica has the row.
Then a replica sends the files, and beside it nginx (Debian's package nginx-light) sends the same ones from its disk.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from tests.benchmarks.sides import running
from tests.support.cluster import Cluster
from tests.support.machine import free_ports, wait_until

# Megabytes of a file, and the number of such files.
SIZES = {0.1: 200, 1.0: 50, 10.0: 10, 100.0: 3}
RATE = 10


def run() -> list[dict[str, Any]]:
    """One row for each size of files."""
    if shutil.which("nginx") is None:
        raise SystemExit("nginx is missing. Install Debian's package nginx-light.")
    with running(bare=True, server="gunicorn", django={"PAGES": "all"}) as site:
        site.directory.chmod(0o755)  # for nginx's workers
        with _nginx(site.directory) as nginx:
            return [_measure(site, nginx, site.directory / "plain.bin", *size) for size in SIZES.items()]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    names = [
        "upload s",
        "download s",
        "nginx s",
        "ratio",
        "row p50 ms",
        "row max ms",
        "replica p50 ms",
        "replica max ms",
    ]
    return [["MB", *names], *([f"{row['MB']:g}", *(f"{row[name]:.3g}" for name in names)] for row in figures)]


@contextmanager
def _nginx(directory: Path) -> Iterator[str]:
    """Serve the directory's files. Yield the URL."""
    (port,) = free_ports(1)
    config = directory / "nginx.conf"
    server = f"server {{ listen 127.0.0.1:{port}; root {directory}; }}"
    config.write_text(
        f"daemon off;\npid {directory}/pid;\nevents {{}}\nhttp {{ access_log off; sendfile on; {server} }}\n"
    )
    with subprocess.Popen(["nginx", "-e", "stderr", "-c", str(config)], stderr=subprocess.DEVNULL) as process:
        try:
            yield f"http://127.0.0.1:{port}/"
        finally:
            process.terminate()


def _measure(site: Cluster, nginx: str, plain: Path, megabytes: float, count: int) -> dict[str, Any]:
    content = os.urandom(int(megabytes * 1e6))
    plain.write_bytes(content)
    urls: list[str] = []

    def upload() -> None:
        urls.append(site.primary.fetch("POST", "/store/", content, timeout=600).json["url"])

    with _writing(site) as (rows, delays):
        uploads = [_seconds(upload) for _ in range(count)]
    site.wait_equal()
    downloads, nginx_downloads = [], []
    for url in urls:
        downloads.append(_seconds(_download, site.replica.url + url))
        nginx_downloads.append(_seconds(_download, nginx + plain.name))
    return {
        "MB": megabytes,
        "upload s": median(uploads),
        "download s": median(downloads),
        "nginx s": median(nginx_downloads),
        "ratio": median(downloads) / median(nginx_downloads),
        "row p50 ms": median(rows) * 1000,
        "row max ms": max(rows) * 1000,
        "replica p50 ms": median(delays) * 1000,
        "replica max ms": max(delays) * 1000,
    }


def _download(url: str) -> None:
    with urllib.request.urlopen(url, timeout=600) as response:
        while response.read(1 << 20):
            pass


def _seconds(function: Callable[..., object], *arguments: Any) -> float:
    began = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - began


@contextmanager
def _writing(site: Cluster) -> Iterator[tuple[list[float], list[float]]]:
    """Write rows. Yield the seconds of each request, and those until a replica has the row."""
    rows: list[float] = []
    delays: list[float] = []
    has_ended = threading.Event()
    database = site.replica.database()

    def write() -> None:
        with closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True, timeout=60)) as replica:

            def wait_for(name: str) -> None:
                query = "SELECT 1 FROM cluster_author WHERE name = ?"
                wait_until(lambda: replica.execute(query, [name]).fetchone(), "the replica has the row")

            while not has_ended.wait(1 / RATE):
                name = os.urandom(8).hex()
                rows.append(_seconds(_post, site, name))
                delays.append(_seconds(wait_for, name))

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield rows, delays
    finally:
        has_ended.set()
        thread.join()


def _post(site: Cluster, name: str) -> None:
    reply = site.primary.fetch("POST", "/post/", {"name": name})
    assert reply.status == 200, reply
