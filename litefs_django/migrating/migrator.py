"""Migrates on the primary while the other nodes wait, for litefs_migrate (DESIGN.md, "Success")."""

import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from typing import cast

from django.conf import settings as django_settings
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError
from django.db import DatabaseError, OperationalError, connections

from litefs_django import node as nodes
from litefs_django.cluster.peers.control import PROMOTE_TIMEOUT, ask
from litefs_django.cluster.peers.peers import peers_from_settings
from litefs_django.conf import site_conf
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.data.output import command_errors
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.read_confirmation import ReadConfirmation, describe_doubt
from litefs_django.ipc.supervised import is_supervised
from litefs_django.migrating import progress
from litefs_django.migrating.missing import SYNC_TIMEOUT, describe_missing
from litefs_django.migrating.resumable import (
    Failure,
    create_command,
    delete_failures,
    record_failure,
    recorded_failures,
)
from litefs_django.system.errors import MountError, SupervisorError

if sys.platform != "win32":  # there, the command runs only without LiteFS
    from litefs_django.db.backends.sqlite3.database_file import Role
    from litefs_django.db.backends.sqlite3.writing.write_locks import open_lock
    from litefs_django.system.file_lock import migration_lock_path

# Seconds between two attempts. The first pauses are short, because writes may wait for a small migration.
_FIRST_PAUSE = 0.05
_PAUSE_GROWTH = 1.2
_LONGEST_PAUSE = 0.5
# Seconds between two lines that say what a replica still waits for. It changes with every migration.
_LOG_INTERVAL = 10.0
_PROMOTION_DELAY = 2.0  # seconds between two questions whether the primary will migrate
_PROMOTION_RETRY = 10.0  # seconds after an attempt to become the primary
_DOUBT_TIMEOUT = 30.0  # seconds that a person waits for the confirmation; a failover takes less
_RECORD_TIMEOUT = 10.0  # seconds to wait for the lock, which a deployed node takes for each retry


def ordered_aliases() -> list[str]:
    """Return the databases on LiteFS. That of the uploads is first, because any migration may store a file."""
    aliases = list(site_conf.databases())
    if "litefs_django.files.router.FilesRouter" in django_settings.DATABASE_ROUTERS:
        aliases.sort(key=lambda alias: alias != "files")
    return aliases


class Migrator:
    """Gives the databases on LiteFS their migrations. `options` has the verbosity and the streams for `migrate`."""

    def __init__(self, log: Callable[[str], None], options: Mapping[str, object]) -> None:
        self._log = log
        self._options = options
        self._may_be_lost = False  # True once an attempt has made or found changes that the cluster has not confirmed

    def run(self, aliases: Sequence[str], timeout: float, *, may_promote: bool) -> None:
        """Return once this node has all migrations. Raise CommandError if that takes more than `timeout` seconds."""
        deadline = time.monotonic() + timeout
        for alias in aliases:
            self._migrate_or_wait(alias, deadline, timeout, may_promote=may_promote)

    def run_without_litefs(self, aliases: Sequence[str], *, check: bool) -> None:
        """Migrate while LiteFS is disabled. With `check`, only exit with 1 if a migration is missing."""
        for alias in aliases:
            self._call_migrate(alias, "migrate" if check else create_command(), check_unapplied=check)
            if not check:
                delete_failures(connections[alias])

    def _migrate_or_wait(self, alias: str, deadline: float, timeout: float, *, may_promote: bool) -> None:
        """Migrate if this node is the primary, or becomes it. Otherwise, wait until the migrations have arrived.

        Raise CommandError if one fails, or if this node still lacks some at `deadline` (time.monotonic()).
        """
        waiting_log = _WaitingLog(self._log)
        next_promotion = time.monotonic() + _PROMOTION_DELAY
        in_doubt_since = math.inf
        # A person gets an error if the doubt lasts. A node that is starting, or a command with --timeout, waits on.
        doubt_timeout = _DOUBT_TIMEOUT if timeout == math.inf and not is_supervised() else math.inf
        earlier_failures = _failures(alias)
        pause = _FIRST_PAUSE
        while True:
            database = cast(DatabaseWrapper, connections[alias])  # `_failures` has discarded the last one
            if reason := self._find_earlier_doubt(database):
                in_doubt_since = min(in_doubt_since, time.monotonic())
            elif reason := self._try_to_migrate(database):
                in_doubt_since = math.inf
            else:
                break
            now = time.monotonic()
            if now > deadline:
                raise CommandError(f"Timed out after {timeout:g} s: {reason}")
            if now > in_doubt_since + doubt_timeout:
                raise CommandError(f"{reason} See litefs_status, and run this command again on the primary.")
            waiting_log.write(reason, now)
            if may_promote and now >= next_promotion:
                has_tried = self._try_to_promote(alias)
                next_promotion = now + (_PROMOTION_RETRY if has_tried else _PROMOTION_DELAY)
            time.sleep(pause)
            pause = min(pause * _PAUSE_GROWTH, _LONGEST_PAUSE)
            # Just before the next attempt: it must not repeat an operation that has failed in another process.
            if failures := _failures(alias) - earlier_failures:
                raise CommandError(f"The primary could not migrate. {max(failures).message}")
        where = "" if self._needs_confirmation() and not is_own_litefs(site_conf.get_settings()) else " on this node"
        self._log(f"Database {alias!r} has all migrations{where}.")

    def _find_earlier_doubt(self, database: DatabaseWrapper) -> str:
        """Return why the changes of an earlier attempt may still be lost, or "". No new attempt may build on those."""
        if not self._may_be_lost:
            return ""
        doubt = ReadConfirmation(database.database_file).find_doubt()
        return describe_doubt(database.alias, doubt) if doubt else ""

    def _try_to_migrate(self, database: DatabaseWrapper) -> str:
        """Make one attempt. Return why the cluster may still lack migrations, "" if it has saved all."""
        confirmation = ReadConfirmation(database.database_file)  # it covers the reads that follow
        if reason := self._migrate_if_primary(database):
            return reason
        if not self._needs_confirmation():
            return ""
        if doubt := confirmation.find_doubt():
            self._may_be_lost = True
            return describe_doubt(database.alias, doubt)
        return ""

    def _migrate_if_primary(self, database: DatabaseWrapper) -> str:
        """Migrate if this node is the primary. Return why it still lacks migrations, "" if it has all."""
        if not _is_primary(database):
            return describe_missing(database)
        with closing(open_lock(database.database_file, migration_lock_path)) as lock:
            if not lock.acquire(timeout=0):
                return f"another litefs_migrate is migrating database {database.alias!r}."
            return self._migrate(database)

    def _migrate(self, database: DatabaseWrapper) -> str:
        """Migrate on the primary. Return why that was interrupted, "" if it was not."""
        connection = database.connection
        migrate = create_command()
        try:
            self._call_migrate(database.alias, migrate)
            delete_failures(database)
        except Exception as error:
            can_write = connection.role.refresh() is Role.PRIMARY and not connection.role.is_unusable()
            if isinstance(error, DatabaseError) and not can_write:
                self._may_be_lost = True
                return f"the migration of database {database.alias!r} was interrupted: {error}"
            _discard_connection(database.alias)
            with suppress(DatabaseError):
                if failure := migrate.describe_failure(error):
                    error.add_note(failure)
                    record_failure(connections[database.alias], failure)
            raise
        return ""

    def _call_migrate(self, alias: str, command: str | BaseCommand, *, check_unapplied: bool = False) -> None:
        call_command(
            command,
            database=alias,
            interactive=False,
            check_unapplied=check_unapplied,
            skip_checks=False,
            **self._options,
        )

    def _try_to_promote(self, alias: str) -> bool:
        """Ask for the primary role if waiting is useless. Return True after an attempt."""
        from litefs_django.health.supervisor_status import ask_status  # slow, and rarely needed

        settings = site_conf.read()
        primary = nodes.primary()
        if primary is None or primary.name == settings.cluster.this_name:
            return False
        status = ask_status(peers_from_settings(settings), primary.name, SYNC_TIMEOUT)
        if not status.application or status.migrating:
            return False
        # Perhaps this node just lags behind.
        database = cast(DatabaseWrapper, connections[alias])
        position = status.positions.get(database.database_file.path.name)
        if not nodes.wait_for(position, SYNC_TIMEOUT, alias) or not describe_missing(database):
            return False
        self._log(f"{primary.name} serves a release without these migrations, so this node takes the primary role.")
        try:
            name = settings.cluster.this_name
            self._log(
                ask(settings.run_path, "promote", timeout=PROMOTE_TIMEOUT, node=name, automatic=True, migrates=True)
            )
        except SupervisorError as error:
            self._log(f"Waiting: {error}")
        return True

    def _needs_confirmation(self) -> bool:
        """Return True if the cluster has to confirm the migrations.

        A node that is starting normally skips that, because it must serve reads also without a primary or a standby.
        """
        return self._may_be_lost or not is_supervised()


def record_progress(alias: str, name: str, digest: str, count: int) -> None:
    """Store how many operations of an interrupted migration are applied. Raise CommandError.

    This does not migrate, because this release may lack the migration, or have another version of it.
    """
    database = cast(DatabaseWrapper, connections[alias])
    with command_errors("Nothing was recorded."), ExitStack() as stack:
        if site_conf.is_enabled():
            lock = stack.enter_context(closing(open_lock(database.database_file, migration_lock_path)))
            if not lock.acquire(_RECORD_TIMEOUT):
                raise CommandError(f"Another process is migrating database {alias!r}. Wait until it has ended.")
        if name not in progress.unfinished(database):
            raise CommandError(f"--record: database {alias!r} has no unfinished migration {name}.")
        progress.correct(database, name, digest, count)


class _WaitingLog:
    """Logs each new reason for waiting, but at most one in _LOG_INTERVAL."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._last_reason = ""
        self._next_line = 0.0

    def write(self, reason: str, now: float) -> None:
        if reason != self._last_reason and now >= self._next_line:
            self._last_reason = reason
            self._next_line = now + _LOG_INTERVAL
            self._log(f"Waiting: {reason}")


def _discard_connection(alias: str) -> None:
    """Discard the connection. The next query opens a new one.

    Django's schema editor does not leave its atomic() block if its final check of constraints fails.
    """
    connections[alias].close()
    del connections[alias]


def _failures(alias: str) -> set[Failure]:
    """Return the recorded failures, none if the database cannot be read. Uses a connection of its own."""
    _discard_connection(alias)
    try:
        return recorded_failures(connections[alias])
    except OperationalError:
        return set()
    finally:
        _discard_connection(alias)


def _is_primary(database: DatabaseWrapper) -> bool:
    """True if the database can be opened and this node is the primary."""
    try:
        database.ensure_connection()
        return database.database_file.mount.is_primary(database.database_file.path.name)
    except OperationalError, MountError:
        return False
