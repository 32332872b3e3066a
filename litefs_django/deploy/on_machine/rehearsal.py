"""Runs a release's migrations on a copy of the databases, and estimates their time and disk space on LiteFS."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

from django.template.defaultfilters import filesizeformat

from litefs_django import conf
from litefs_django._litefs.databases.wal import commit_sizes
from litefs_django.deploy import layout
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import copies, migrations
from litefs_django.deploy.on_machine.trial import try_server

_DIRECTORY = layout.STATE / "rehearsal"
_VARIABLES = {
    "DJANGO_SETTINGS_MODULE": layout.OFFLINE_SETTINGS,
    "LITEFS_OFFLINE_PATH": str(_DIRECTORY),
    "LITEFS_REHEARSAL": "1",
}
# The cost on LiteFS, as a number of requests to the mount (../DESIGN.md, "The estimate").
_PAGE_COST, _COMMIT_COST = 6, 60
_SAMPLES = 2000


def rehearse(release: str, domain: str, path: str) -> dict[str, Any]:
    """Migrate a copy of the databases, and request the page from it. Return what the user should know.

    - `seconds`: of the migrations on the copy
    - `pause`: the seconds that writes will wait during a hold
    - `lock`: the seconds of the longest transaction on LiteFS
    - `space`: the bytes that each node needs
    """
    start = time.process_time()  # of each process that loads the site
    pending = {alias: found for alias in conf.databases() if (found := migrations.pending_migrations(alias))}
    every = [each for found in pending.values() for each in found]
    if not every:
        return {"names": [], "flaws": {}}
    try:
        began = time.monotonic()
        copies.export(_DIRECTORY, is_checked=False)
        sizes = {alias: _size(_DIRECTORY / name) for alias, name in copies.names().items()}
        copying = (time.monotonic() - began) * sum(map(sizes.__getitem__, pending)) / max(1, sum(sizes.values()))
        seconds, commits, page_size = _migrate()
        growth = sum(_size(_DIRECTORY / name) for name in copies.names().values()) - sum(sizes.values())
        flaws = try_server(Path(release), domain, path, _VARIABLES)
    finally:
        shutil.rmtree(_DIRECTORY, ignore_errors=True)
    pages, largest = sum(commits), max(commits, default=0)
    work = max(0.0, seconds - start) + (_PAGE_COST * pages + _COMMIT_COST * len(commits)) * _request_time()
    return {
        "names": sorted(set(map(str, every))),
        "aliases": list(pending),
        "obstacles": migrations.obstacles(every),
        "are_additions": migrations.are_additions(every),
        "flaws": flaws,
        "seconds": seconds,
        # Four processes start one after the other: for the copy, its reader, the migrations and the new server.
        "pause": 6 * start + copying + work,
        "lock": work * largest / max(1, pages),
        # The copy, the transaction files, the WAL, and the database itself.
        "space": sum(map(sizes.__getitem__, pending)) + (pages + largest) * page_size + max(0, growth),
    }


def _migrate() -> tuple[float, list[int], int]:
    """Return the seconds, the number of pages in each commit, and the size of a page."""
    paths, page_size = [_DIRECTORY / name for name in copies.names().values()], 0
    with ExitStack() as stack:
        for path in paths:
            reader = stack.enter_context(closing(sqlite3.connect(path, isolation_level=None)))
            reader.execute("PRAGMA journal_mode = WAL")
            page_size = max(page_size, *reader.execute("PRAGMA page_size").fetchone())
            reader.execute("BEGIN")  # so that all commits stay in the WAL
            reader.execute("SELECT count(*) FROM sqlite_master").fetchone()
        began = time.monotonic()
        _run([sys.executable, "manage.py", "litefs_migrate", "--verbosity=0"])
        seconds = time.monotonic() - began
        commits: list[int] = []
        for path in paths:
            with open(f"{path}-wal", "rb", buffering=0) as log:
                commits += commit_sizes(log.fileno())
    return seconds, commits, page_size


def _run(command: list[str]) -> None:
    """Stop the command before it fills the disk of the running site."""
    free = shutil.disk_usage(_DIRECTORY).free
    with subprocess.Popen(command, env=os.environ | _VARIABLES, stdout=sys.stderr) as process:
        while process.poll() is None:
            if shutil.disk_usage(_DIRECTORY).free < layout.SPARE_SPACE:
                process.kill()
                raise DeployError(f"The migrations need more than the {filesizeformat(free)} that the disk has free.")
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.05)
    if process.returncode:
        raise DeployError("The migrations fail on a copy of the database.")


def _size(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0


def _request_time() -> float:
    """Return the seconds of a request to the mount."""
    path, began = conf.read().mount_path / conf.read().databases[0].name, time.monotonic()
    for _ in range(_SAMPLES):
        _size(path)
    return (time.monotonic() - began) / _SAMPLES
