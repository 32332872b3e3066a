"""Runs a release's migrations on a copy of the databases, and estimates their time and disk space on LiteFS."""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Collection
from contextlib import ExitStack, closing, suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from django.db import connections

from litefs_django import conf
from litefs_django._litefs.databases.wal import commit_sizes
from litefs_django.deploy import layout
from litefs_django.deploy.on_machine import copies, migrations
from litefs_django.deploy.on_machine.isolated_site import IsolatedSite, NeedsOnlineSettings
from litefs_django.deploy.on_machine.leftovers import Leftovers

_DIRECTORY = layout.STATE / "rehearsal"
# The cost on LiteFS, as a number of requests to the mount (../DESIGN.md, "The estimate").
_PAGE_COST, _COMMIT_COST = 6, 60
_SAMPLES = 2000
_STARTS = 6  # of the site: for the copy, its reader, the migrations and the new server; a server takes as long as two
_STOPS = 4.0  # seconds in which three servers stop, one after the other, and the deploy calls ssh
_FEW_PAGES = 100
_SCHEMA = "SELECT sql FROM sqlite_master"


def rehearse(release: str, domain: str, path: str) -> dict[str, Any]:
    """Migrate a copy of the databases, and request the page from it. Return what the user should know.

    - `seconds`: of the migrations on the copy
    - `pause`: the seconds that writes will wait during a hold
    - `lock`: the seconds of the longest transaction on LiteFS
    - `space`: the bytes that each node needs
    - `lost_columns`: those that the migrations erase, although they may belong to the `unknown` migrations
    - `untried`: a sentence for each part that the isolation has prevented
    - `is_measured`: False if that part is a migration; the figures then are lower limits
    """
    start = _age()  # of each process that loads the site

    def attempt(*, has_online_settings: bool) -> dict[str, Any]:
        with tempfile.TemporaryDirectory() as temporary:
            site = IsolatedSite(_DIRECTORY, Path(temporary), has_online_settings=has_online_settings)
            return _rehearse(site, start, Path(release), domain, path)

    with suppress(NeedsOnlineSettings):
        return attempt(has_online_settings=False)
    return attempt(has_online_settings=True)


def _rehearse(site: IsolatedSite, start: float, release: Path, domain: str, path: str) -> dict[str, Any]:
    pending = {alias: found for alias in conf.databases() if (found := migrations.pending_migrations(alias))}
    every = list(chain(*pending.values()))
    if not every:
        return {"names": [], "flaws": {}}
    leftovers = {alias: Leftovers(connections[alias], migrations.known_migrations()) for alias in pending}
    lost, unknown = set(), set()
    try:
        began = time.monotonic()
        copies.export(_DIRECTORY, is_checked=False)
        copying, before = time.monotonic() - began, _sizes()
        seconds, changes = _migrate(site)
        is_measured = not site.untried
        for alias, each in leftovers.items():
            unknown.update(each.unknown)
            with closing(sqlite3.connect(_DIRECTORY / copies.names()[alias])) as migrated:
                lost.update(each.lost_columns(pending[alias], migrated))
            if not site.is_migrated:
                lost.update(each.columns_in_apps_of(pending[alias]))
        growth = max(0, sum(_sizes().values()) - sum(before.values()))
        flaws = site.find_flaws(release, domain, path)
    finally:
        shutil.rmtree(_DIRECTORY, ignore_errors=True)
    # Each database records all migrations, also those that a router skips.
    aliases = [it for it in pending if changes[it].matters or migrations.may_change_rows(it, pending[it])]
    if not is_measured:
        aliases = list(pending)
    copied = sum(before[alias] for alias in aliases)
    return {
        "names": sorted(set(map(str, every))),
        "aliases": aliases,
        "obstacles": migrations.obstacles(every),
        "are_additions": is_measured and migrations.are_additions(every),
        "untried": site.untried,
        "is_measured": is_measured,
        "lost_columns": sorted(lost),
        "unknown": sorted(unknown),
        "flaws": flaws,
        "seconds": seconds,
        **_estimate(changes.values(), start, seconds, copying * copied / max(1, sum(before.values())), copied + growth),
    }


def _estimate(
    changes: Collection[_Changes], start: float, migrating: float, copying: float, size: int
) -> dict[str, float]:
    """Return the cost on LiteFS. Times are in seconds. `size` is that of the copy, plus the databases' growth."""
    commits = [pages for each in changes for pages in each.commits]
    pages, largest = sum(commits), max(commits, default=0)
    work = max(0.0, migrating - start) + (_PAGE_COST * pages + _COMMIT_COST * len(commits)) * _request_time()
    return {
        "pause": _STOPS + _STARTS * start + copying + work,
        "lock": work * largest / max(1, pages),
        "space": size + (pages + largest) * max(each.page_size for each in changes),  # transaction files and WAL
    }


def _age() -> float:
    """Return the seconds since this process began. On a busy machine, that is much more than its processor time."""
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])  # starttime in proc(5)
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


class _Changes(NamedTuple):
    """`commits` has the number of pages in each."""

    commits: list[int]
    page_size: int
    has_new_schema: bool

    @property
    def matters(self) -> bool:
        return self.has_new_schema or max(self.commits, default=0) > _FEW_PAGES


def _migrate(site: IsolatedSite) -> tuple[float, dict[str, _Changes]]:
    """Return the seconds, and the changes of each alias."""
    paths, readers, changes = {alias: _DIRECTORY / name for alias, name in copies.names().items()}, {}, {}
    with ExitStack() as stack:
        for alias, path in paths.items():
            readers[alias] = reader = stack.enter_context(closing(sqlite3.connect(path, isolation_level=None)))
            reader.execute("PRAGMA journal_mode = WAL")
            reader.execute("BEGIN")  # so that all commits stay in the WAL
        schemas = {alias: reader.execute(_SCHEMA).fetchall() for alias, reader in readers.items()}
        began = time.monotonic()
        site.migrate()
        seconds = time.monotonic() - began
        for alias, reader in readers.items():
            with open(f"{paths[alias]}-wal", "rb", buffering=0) as log:
                commits = list(commit_sizes(log.fileno()))
            reader.execute("COMMIT")
            (page_size,) = reader.execute("PRAGMA page_size").fetchone()
            changes[alias] = _Changes(commits, page_size, reader.execute(_SCHEMA).fetchall() != schemas[alias])
    return seconds, changes


def _sizes() -> dict[str, int]:
    return {alias: _size(_DIRECTORY / name) for alias, name in copies.names().items()}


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
