"""Migrates and visits a release on a copy of the databases. Estimates the migrations' time and space on LiteFS."""

import os
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from django.conf import settings
from django.db import DatabaseError, connections
from django.db.migrations import Migration
from django.db.migrations.recorder import MigrationRecorder

from litefs_django.conf import site_conf
from litefs_django.db.used_ids.carrying import carry_ids_over
from litefs_django.deploy.as_root.worker_check import read_process
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import admin_visit, copies, migrations
from litefs_django.deploy.on_machine.isolated_site import IsolatedSite, NeedsOnlineSettings
from litefs_django.deploy.on_machine.leftovers import Leftovers
from litefs_django.deploy.on_machine.preloading import has_memory_for
from litefs_django.deploy.on_machine.row_counts import count_rows, describe_losses
from litefs_django.deploy.on_machine.sample import write_sample
from litefs_django.deploy.on_machine.trial import Page
from litefs_django.deploy.this_site import here
from litefs_django.litefs.wal import commit_sizes
from litefs_django.system.paths import exists

_DIRECTORY = here.STATE / "rehearsal"
# The cost on LiteFS, as a number of requests to the mount (../DESIGN.md, "The estimate").
_PAGE_COST = 6
_COMMIT_COST = 60
_SAMPLES = 2000  # requests, to measure their time
# The site starts for the migrations and for the new server, which counts twice. A copy and its reader need as many.
_STARTS = 3
_STOPS = 4.0  # seconds in which three servers stop, one after the other, and the deploy calls ssh
# With preloading, the migrations and the first request still import some code.
_STARTS_AFTER_PRELOADING = 1
_STOPS_AFTER_PRELOADING = 1.5
# The memory that preloading needs with two workers, in processes.
_PRELOADED_PROCESSES = 6
_PRELOADED_WITH_READERS = 15
_FEW_PAGES = 100  # a larger commit does more than record a migration
_SMALL = 10 << 20  # bytes of databases whose copy causes no noticeable delay
_SCHEMA = "SELECT sql FROM sqlite_master"


class _Changes(NamedTuple):
    """The effect of the migrations on one database. `commits` has the number of pages in each commit."""

    commits: list[int]
    page_size: int
    has_new_schema: bool

    @property
    def matters(self) -> bool:
        """True if the migrations have done more than record themselves."""
        return self.has_new_schema or max(self.commits, default=0) > _FEW_PAGES


class _Cost(NamedTuple):
    """The estimate for the migrations on LiteFS."""

    seconds: float
    longest_lock: float  # seconds
    space: int  # bytes for LiteFS's own files


def rehearse(release: str, domain: str, path: str) -> dict[str, Any]:
    """Migrate a copy of the databases, and request the page from it. Return what the user should know.

    - `seconds`: of the migrations on the copy
    - `pause`: the seconds that requests will wait during a hold
    - `lock`: the seconds of the longest transaction on LiteFS
    - `space`: the bytes that each node needs
    - `lost_columns`: those that the migrations erase, although they may belong to the `unknown` migrations
    - `lost_rows`: a text for each table from which they delete rows, if they run code of their own
    - `untried`: a sentence for each part that the isolation has prevented
    - `is_measured`: False if that part is a migration; the figures then are lower limits
    """
    # This process has just loaded the site. Each of the processes that a hold starts will need as long.
    start_seconds = _age()
    restart_seconds = _restart_seconds(start_seconds, is_preloaded=_expects_preloading())
    if not _pending_by_alias():
        return {"names": [], "flaws": {}, "pause": restart_seconds}
    return _run_isolated(partial(_rehearse, _export, Page(Path(release), domain, path), start_seconds, restart_seconds))


def rehearse_first(release: str, domain: str, path: str) -> list[str]:
    """Migrate and visit a copy of a new site's databases. Return what is untried."""
    return visit_copy(Page(Path(release), domain, path), must_migrate=bool(_pending_by_alias()))


def visit_copy(page: Page, *, must_migrate: bool = False, trial: Future[Any] | None = None) -> list[str]:
    """Request the page and the admin on a copy, without measuring. Return what is untried.

    Large databases are copied only if the site fails on a sample of them. `trial` requests the page meanwhile.
    """
    if admin_visit.CHECK in settings.SILENCED_SYSTEM_CHECKS:
        return []

    def visit(copy: Callable[[], object], site: IsolatedSite) -> list[str]:
        copy()
        if must_migrate:
            site.migrate()
        site.visit(page, is_page_tried=trial is not None)
        return site.untried

    sizes = copies.sizes()
    if sum(sizes[alias][0] for alias in copies.names()) > _SMALL:
        with suppress(DeployError):  # the site may need a row that the sample lacks
            return _run_isolated(partial(visit, _write_samples))
        if trial is not None:
            trial.result()  # its error makes the copy unnecessary
    return _run_isolated(partial(visit, _export))


def rehearse_exported(release: str, domain: str, path: str) -> dict[str, Any]:
    """Like `rehearse`, in a process that uses the exported databases. Request the page also without migrations."""
    page = Page(Path(release), domain, path)
    start_seconds = _age()
    restart_seconds = _restart_seconds(start_seconds, is_preloaded=False)
    try:
        return _run_isolated(partial(_rehearse, _copy_exported, page, start_seconds, restart_seconds))
    finally:
        connections.close_all()


def _rehearse(
    copy: Callable[[], object], page: Page, start_seconds: float, restart_seconds: float, site: IsolatedSite
) -> dict[str, Any]:
    """Call `copy`, migrate the copies, and request the page. Return the result of `rehearse`."""
    pending = _pending_by_alias()
    leftovers = {alias: Leftovers(connections[alias], migrations.known_migrations()) for alias in pending}
    began = time.monotonic()
    copy()
    export_seconds = time.monotonic() - began
    sizes = _sizes()
    all_pending = list(chain.from_iterable(pending.values()))
    # Django's own operations delete rows only with their table, and counting reads all tables.
    rows_before = _count_rows() if migrations.run_own_code(all_pending) else {}
    migrate_seconds, changes = _migrate(site)
    lost_rows = _lost_rows(rows_before)
    # Read `untried` before the page is requested: a page that cannot be tried does not affect the figures.
    is_measured = not site.untried
    lost_columns = _lost_columns(leftovers, pending, is_migrated=site.is_migrated)
    growth = max(0, sum(_sizes().values()) - sum(sizes.values()))
    flaws = site.find_flaws(page)
    # A hold copies only the databases that change, and only for a reader.
    aliases = _changed_aliases(pending, changes) if is_measured else list(pending)
    copied_size = sum(sizes[alias] for alias in aliases) if _expects_reader() else 0
    copy_seconds = export_seconds * copied_size / max(1, sum(sizes.values()))
    # The time of the migrations includes one start of the site.
    cost = _estimate(changes.values(), seconds_on_copy=max(0.0, migrate_seconds - start_seconds))
    unknown = {name for found in leftovers.values() for name in found.unknown}
    return {
        "names": sorted({str(migration) for migration in all_pending}),
        "aliases": aliases,
        "obstacles": migrations.obstacles(all_pending),
        "deletes_data": bool(lost_rows) or any(_deletes_data(alias, pending[alias]) for alias in pending),
        "are_additions": is_measured and migrations.are_additions(all_pending),
        "untried": site.untried,
        "is_measured": is_measured,
        "lost_columns": lost_columns,
        "lost_rows": lost_rows,
        "unknown": sorted(unknown),
        "flaws": flaws,
        "seconds": migrate_seconds,
        "pause": restart_seconds + copy_seconds + cost.seconds,
        "lock": cost.longest_lock,
        "space": copied_size + growth + cost.space,
    }


def rehearse_restored() -> list[str]:
    """Migrate a copy of the restored databases, with the ids that litefs_import will keep. Return what is untried."""
    return _run_isolated(_migrate_restored)


def _run_isolated[T](work: Callable[[IsolatedSite], T]) -> T:
    """Call `work`, which puts its copies into `_DIRECTORY`. Remove them afterwards."""

    def attempt(*, has_online_settings: bool) -> T:
        shutil.rmtree(_DIRECTORY, ignore_errors=True)
        try:
            with tempfile.TemporaryDirectory() as temporary:
                return work(IsolatedSite(_DIRECTORY, Path(temporary), has_online_settings=has_online_settings))
        finally:
            shutil.rmtree(_DIRECTORY, ignore_errors=True)

    # The settings may use the network only if the site fails without it.
    with suppress(NeedsOnlineSettings):
        return attempt(has_online_settings=False)
    return attempt(has_online_settings=True)


def _export() -> None:
    copies.export(_DIRECTORY, is_checked=False)


def _write_samples() -> None:
    _DIRECTORY.mkdir(mode=0o700)
    for alias, name in copies.names().items():
        write_sample(connections[alias], _DIRECTORY / name)


def _copy_exported() -> None:
    # Closing a database empties its WAL, so the copy is complete.
    connections.close_all()
    shutil.copytree(here.EXPORTED, _DIRECTORY)


def _migrate_restored(site: IsolatedSite) -> list[str]:
    _DIRECTORY.mkdir(mode=0o700)
    for alias, name in copies.names().items():
        shutil.copyfile(here.RESTORED / name, _DIRECTORY / name)
        # The present data may be damaged. litefs_import then continues without its ids, too.
        with suppress(DatabaseError), connections[alias].cursor() as cursor:
            carry_ids_over(cursor, _DIRECTORY / name)
    site.migrate()
    return site.untried


def _age() -> float:
    """Return the seconds since this process began. On a busy machine, that is much more than its processor time."""
    return read_process(Path("/proc/self")).age


def _pending_by_alias() -> dict[str, list[Migration]]:
    """Return the unapplied migrations of each database that has any."""
    pending = {}
    for alias in site_conf.databases():
        if found := migrations.pending_migrations(alias):
            pending[alias] = found
    return pending


def _deletes_data(alias: str, pending: list[Migration]) -> bool:
    applied = MigrationRecorder(connections[alias]).applied_migrations()
    return any(migrations.deletes_data(migration, applied) for migration in pending)


def _count_rows() -> dict[str, dict[str, int]]:
    """Return the rows in each table of the copies, by alias. A cache may be emptied, so it does not count."""
    caches = [str(cache.get("LOCATION")) for cache in settings.CACHES.values()]
    return {alias: count_rows(_DIRECTORY / name, ignored=caches) for alias, name in copies.names().items()}


def _lost_rows(before: Mapping[str, Mapping[str, int]]) -> list[str]:
    """Describe the rows that the copies have lost since `_count_rows` has returned `before`."""
    if not before:
        return []
    after = _count_rows()
    return [loss for alias in before for loss in describe_losses(before[alias], after[alias])]


def _lost_columns(
    leftovers: Mapping[str, Leftovers], pending: Mapping[str, list[Migration]], *, is_migrated: bool
) -> list[str]:
    """Return the leftover columns that the copies have lost. If the migrations have ended early, assume the worst."""
    lost = set()
    for alias, found in leftovers.items():
        with closing(sqlite3.connect(_DIRECTORY / copies.names()[alias])) as migrated:
            lost.update(found.lost_columns(pending[alias], migrated))
        if not is_migrated:
            lost.update(found.columns_in_apps_of(pending[alias]))
    return sorted(lost)


def _changed_aliases(pending: Mapping[str, list[Migration]], changes: Mapping[str, _Changes]) -> list[str]:
    # A commit alone proves nothing: each database records all migrations, also those that a router skips.
    return [alias for alias in pending if changes[alias].matters or migrations.may_change_rows(alias, pending[alias])]


def _expects_reader() -> bool:
    """Return True if the running release has READS."""
    return exists(here.reads_marker(here.CURRENT.resolve()))


def _expects_preloading() -> bool:
    """Return True if the hold will probably use preloaded processes. Call this before the first query."""
    has_queried = any(connection.connection is not None for connection in connections.all(initialized_only=True))
    processes = _PRELOADED_WITH_READERS if _expects_reader() else _PRELOADED_PROCESSES
    return exists(here.CURRENT) and not has_queried and has_memory_for(processes, like=os.getpid())


def _restart_seconds(start_seconds: float, *, is_preloaded: bool) -> float:
    """Return the part of a hold in which processes stop and start."""
    if is_preloaded:
        return _STOPS_AFTER_PRELOADING + _STARTS_AFTER_PRELOADING * start_seconds
    starts = 2 * _STARTS if _expects_reader() else _STARTS
    return _STOPS + starts * start_seconds


def _estimate(changes: Collection[_Changes], seconds_on_copy: float) -> _Cost:
    commits = [pages for database in changes for pages in database.commits]
    pages = sum(commits)
    largest_commit = max(commits, default=0)
    page_size = max(database.page_size for database in changes)
    requests = _PAGE_COST * pages + _COMMIT_COST * len(commits)
    seconds = seconds_on_copy + requests * _request_time()
    # The transaction files get all pages, and the WAL grows to the largest commit.
    space = (pages + largest_commit) * page_size
    return _Cost(seconds, longest_lock=seconds * largest_commit / max(1, pages), space=space)


def _migrate(site: IsolatedSite) -> tuple[float, dict[str, _Changes]]:
    """Migrate the copies. Return the seconds that it took, and the changes of each alias."""
    paths = {alias: _DIRECTORY / name for alias, name in copies.names().items()}
    readers = {}
    changes = {}
    with ExitStack() as stack:
        for alias, path in paths.items():
            reader = stack.enter_context(closing(sqlite3.connect(path, isolation_level=None)))
            reader.execute("PRAGMA journal_mode = WAL")
            reader.execute("BEGIN")
            readers[alias] = reader
        # This read opens each transaction. SQLite cannot restart the WAL until its end, so all commits stay there.
        schemas = {alias: reader.execute(_SCHEMA).fetchall() for alias, reader in readers.items()}
        began = time.monotonic()
        site.migrate()
        seconds = time.monotonic() - began
        for alias, reader in readers.items():
            with open(f"{paths[alias]}-wal", "rb", buffering=0) as log:
                commits = list(commit_sizes(log.fileno()))
            reader.execute("COMMIT")
            (page_size,) = reader.execute("PRAGMA page_size").fetchone()
            has_new_schema = reader.execute(_SCHEMA).fetchall() != schemas[alias]
            changes[alias] = _Changes(commits, page_size, has_new_schema)
    return seconds, changes


def _sizes() -> dict[str, int]:
    return {alias: _size(_DIRECTORY / name) for alias, name in copies.names().items()}


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def _request_time() -> float:
    """Return the seconds of a request to the mount, or 0 in a process that uses the exported databases."""
    if not site_conf.is_enabled():
        return 0.0
    litefs = site_conf.read()
    path = litefs.mount_path / litefs.databases[0].name
    began = time.monotonic()
    for _ in range(_SAMPLES):
        _size(path)
    return (time.monotonic() - began) / _SAMPLES
