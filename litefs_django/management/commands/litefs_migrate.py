"""`manage.py litefs_migrate`: each node can run it, but only the primary migrates. The others wait for the result."""

from __future__ import annotations

import math
import re
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from typing import cast

from django.conf import settings as django_settings
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DatabaseError, OperationalError, connections

from litefs_django import node as nodes
from litefs_django.cluster.peers.control import PROMOTE_TIMEOUT, ask
from litefs_django.cluster.peers.peers import peers_from_settings
from litefs_django.conf import site_conf
from litefs_django.conf.own_litefs import ONLY_THIS_NODE, is_own_litefs, mount_of
from litefs_django.conf.settings import ClusterConfig
from litefs_django.data.output import command_errors
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.confirmed_reads import Evidence, describe_doubt
from litefs_django.ipc.supervised import is_supervised
from litefs_django.management.base import LiteFSCommand
from litefs_django.management.windows import refuse_litefs_on_windows
from litefs_django.migrating import progress
from litefs_django.migrating.missing import SYNC_TIMEOUT, LocalDatabase, compare_node, describe_missing
from litefs_django.migrating.resumable import (
    Failure,
    create_command,
    delete_failures,
    record_failure,
    recorded_failures,
)
from litefs_django.system.errors import LiteFSApiError, MountError, SupervisorError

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
_DOUBT_TIMEOUT = 30.0  # seconds that a person waits for the evidence; a failover takes less
_RECORD_TIMEOUT = 10.0  # seconds to wait for the lock, which a deployed node takes for each retry


class Command(LiteFSCommand):
    help = "Migrates the databases on LiteFS on the primary. On a replica waits until the migrations are replicated."

    _may_be_lost = False  # True once an attempt has made or found changes that the cluster has not confirmed
    # The options `stdout` and `stderr`. Not self.stdout: wrapped twice, it would end each piece of a line with "\n".
    _stdout: object = None
    _stderr: object = None

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--check", action="store_true", help="Only check: exit with 1 if a node lacks migrations.")
        parser.add_argument(
            "--promote",
            action="store_true",
            help="Make this node the primary if the primary serves a release without these migrations.",
        )
        parser.add_argument(
            "--timeout",
            type=float,
            # A node that gives up stops voting, which can interrupt the migrations on the primary.
            default=math.inf,
            metavar="SECONDS",
            help="Time a replica waits for the migrations. Default: no limit.",
        )
        parser.add_argument(
            "--record",
            nargs=2,
            metavar=("ID", "COUNT"),
            help="Only record how many operations of an interrupted migration are applied. The error shows the ID.",
        )

    def handle(
        self, *, check: bool, promote: bool, timeout: float, record: Sequence[str] | None = None, **options: object
    ) -> None:
        refuse_litefs_on_windows()
        if not timeout >= 0:  # also for "nan"
            raise CommandError(f"--timeout {timeout:g}: give 0 or more seconds.")
        self._stdout = options.get("stdout")
        self._stderr = options.get("stderr")
        aliases = _ordered_aliases()
        if not aliases:
            raise CommandError(f"No database in DATABASES has the ENGINE {site_conf.ENGINE!r}.")
        if record:
            if check:
                raise CommandError("--check changes nothing, so it cannot be combined with --record.")
            self._record(*map(str, record))
            return
        if not site_conf.is_enabled():
            for alias in aliases:
                self._call_migrate(alias, "migrate" if check else create_command(), check_unapplied=check)
                if not check:
                    delete_failures(connections[alias])
            return
        settings = site_conf.read()
        mount_of(settings).check_access()
        if check:
            self._check([cast(DatabaseWrapper, connections[alias]) for alias in aliases], settings.cluster)
            return
        deadline = time.monotonic() + timeout
        for alias in aliases:
            self._migrate_or_wait(alias, deadline, timeout, may_promote=promote and not settings.has_fixed_primary)

    def _record(self, id: str, count: str) -> None:
        """Store how many operations of an interrupted migration are applied.

        This does not migrate, because this release may lack the migration, or have another version of it.
        """
        match = re.fullmatch(r"(.+)/([^/]+)/([0-9a-f]{12}|undone)", id)
        if match is None or match[1] not in site_conf.databases() or not count.isdecimal():
            raise CommandError(f"--record {id} {count}: copy the ID from the error, and give a number of operations.")
        alias, name, digest = match.groups()
        database = cast(DatabaseWrapper, connections[alias])
        with command_errors("Nothing was recorded."), ExitStack() as stack:
            if site_conf.is_enabled():
                lock = stack.enter_context(closing(open_lock(database.database_file, migration_lock_path)))
                if not lock.acquire(_RECORD_TIMEOUT):
                    raise CommandError(f"Another process is migrating database {alias!r}. Wait until it has ended.")
            if name not in progress.unfinished(database):
                raise CommandError(f"--record: database {alias!r} has no unfinished migration {name}.")
            progress.correct(database, name, digest, int(count))
        self.log(f"Recorded the progress of migration {name}. Now run the command that failed again.")

    def _migrate_or_wait(self, alias: str, deadline: float, timeout: float, *, may_promote: bool) -> None:
        """Migrate if this node is the primary, or becomes it. Otherwise, wait until the migrations have arrived.

        Raise CommandError if one fails, or if this node still lacks some at `deadline` (time.monotonic()).
        """
        waiting_log = _WaitingLog(self.log)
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
        where = "" if self._needs_evidence() and not is_own_litefs(site_conf.get_settings()) else " on this node"
        self.log(f"Database {alias!r} has all migrations{where}.")

    def _needs_evidence(self) -> bool:
        """Return True if the cluster has to confirm the migrations.

        A node that is starting normally skips that, because it must serve reads also without a primary or a standby.
        """
        return self._may_be_lost or not is_supervised()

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
        # This node may only lag behind.
        database = cast(DatabaseWrapper, connections[alias])
        position = status.positions.get(database.database_file.path.name)
        if not nodes.wait_for(position, SYNC_TIMEOUT, alias) or not describe_missing(database):
            return False
        self.log(f"{primary.name} serves a release without these migrations, so this node takes the primary role.")
        try:
            name = settings.cluster.this_name
            self.log(
                ask(settings.run_path, "promote", timeout=PROMOTE_TIMEOUT, node=name, automatic=True, migrates=True)
            )
        except SupervisorError as error:
            self.log(f"Waiting: {error}")
        return True

    def _find_earlier_doubt(self, database: DatabaseWrapper) -> str:
        """Return why the changes of an earlier attempt may still be lost, or "". No new attempt may build on those."""
        if not self._may_be_lost:
            return ""
        doubt = Evidence(database.database_file).find_doubt()
        return describe_doubt(database.alias, doubt) if doubt else ""

    def _try_to_migrate(self, database: DatabaseWrapper) -> str:
        """Make one attempt. Return why the cluster may still lack migrations, "" if it has saved all."""
        evidence = Evidence(database.database_file)  # it covers the reads that follow
        if reason := self._migrate_if_primary(database):
            return reason
        if not self._needs_evidence():
            return ""
        if doubt := evidence.find_doubt():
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
            verbosity=self.verbosity,
            stdout=self._stdout,
            stderr=self._stderr,
        )

    def _check(self, databases: list[DatabaseWrapper], cluster: ClusterConfig) -> None:
        """Exit with 1 unless this node, and each other one that answers, has all migrations."""
        problems: list[str] = []
        local = []
        for database in databases:
            evidence = Evidence(database.database_file)
            if reason := describe_missing(database):
                problems.append(f"{cluster.this_name}: {reason}")
            elif doubt := evidence.find_doubt():
                problems.append(f"{cluster.this_name}: {describe_doubt(database.alias, doubt)}")
            file = database.database_file
            with suppress(MountError):  # without its own position, this node cannot compare the others
                position = file.mount.position(file.path.name)
                local.append(LocalDatabase(file.path.name, position.txid if position else 0, bool(reason)))
        unreachable = []
        peers = peers_from_settings(site_conf.get_settings())
        for node in cluster.others:
            try:
                problems += compare_node(node.name, peers, local)
            except LiteFSApiError as error:
                unreachable.append(node.name)
                self.stderr.write(self.style.WARNING(f"{node.name} was not checked: {error}"))
        for line in problems:
            self.stdout.write(line)
        if problems:
            sys.exit(1)
        if is_own_litefs(site_conf.get_settings()):
            self.log(f"This node has all migrations. {ONLY_THIS_NODE}")
            return
        exceptions = f" ({', '.join(unreachable)} not checked)" if unreachable else ""
        self.log(f"All nodes have all migrations{exceptions}.")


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


def _ordered_aliases() -> list[str]:
    """Return the databases on LiteFS. That of the uploads is first, because any migration may store a file."""
    aliases = list(site_conf.databases())
    if "litefs_django.files.router.FilesRouter" in django_settings.DATABASE_ROUTERS:
        aliases.sort(key=lambda alias: alias != "files")
    return aliases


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
    except (OperationalError, MountError):
        return False
