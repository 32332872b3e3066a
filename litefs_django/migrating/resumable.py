"""Django's `migrate` for the primary: after a change of primary, the next one can continue it."""

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from django.core.management import get_commands, load_command_class
from django.core.management.commands import migrate
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import DeleteModel, Migration, RemoveField, RunSQL
from django.db.migrations.operations.base import Operation
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from litefs_django.migrating import progress
from litefs_django.migrating.other_aliases import RepeatedMigration
from litefs_django.migrating.steps import (
    Hook,
    Steps,
    UncertainMigration,
    changes_only_schema,
    database_operations,
    run_deferred_sql,
)

# A value of `app` in the table django_migrations. No app can have this name, so Django ignores the rows.
_FAILURE = "litefs_migrate.failure"


class Failure(NamedTuple):
    """The record of a failed migration. A later one has a higher `id`."""

    id: int
    message: str


@dataclass
class _RunningMigration:
    """A migration from its start until Django reports its success."""

    migration: Migration
    steps: Steps
    is_committed: bool = False  # only an atomic migration sets it

    def begin_transaction(self, editor: BaseDatabaseSchemaEditor, state: ProjectState, *, has_python: bool) -> None:
        _start_buffer(editor.connection, spills_early=not has_python)
        editor.connection.on_commit(self._note_commit)  # before any other hook can fail

    def _note_commit(self) -> None:
        self.is_committed = True


class ResumableMigrate(migrate.Command):
    """Django's `migrate`, which commits each migration together with its record in django_migrations.

    Django itself uses a second transaction for the record if a migration has deferred SQL. See also
    DESIGN.md.
    """

    _connection: BaseDatabaseWrapper
    _changes: ExitStack  # undoes what `_prepare` has changed for the running migration
    _running: _RunningMigration | None = None  # stays after an error, for `describe_failure`

    def handle(self, *args: Any, **options: Any) -> None:
        self._connection = connections[options["database"]]
        if reason := progress.describe_partly_unapplied(self._connection):
            raise UncertainMigration(reason)
        self._changes = ExitStack()
        with self._changes:
            super().handle(*args, **options)

    def migration_progress_callback(self, action: str, migration: Migration | None = None, fake: bool = False) -> None:
        if action == "apply_start" and migration is not None:
            self._prepare(migration)
        elif action == "apply_success" and self._running is not None:
            self._changes.close()
            steps = self._running.steps
            self._running = None
            if steps.are_recorded:
                progress.delete(self._connection, str(migration))
        super().migration_progress_callback(action, migration, fake)

    def _prepare(self, migration: Migration) -> None:
        """Replace the migration's operations, until it has run, by ones that record their progress."""
        steps = Steps(migration, self._connection)
        self._running = _RunningMigration(migration, steps)
        operations = [Hook(steps.check_unchanged), *steps.wrap(), Hook(run_deferred_sql)]
        if migration.atomic:
            operations.insert(0, Hook(partial(self._running.begin_transaction, has_python=_has_python(migration))))
        if all(map(_keeps_all_data, database_operations(migration.operations))):
            self._changes.enter_context(_without_erasing(self._connection))
        self._changes.callback(setattr, migration, "operations", migration.operations)  # for post_migrate
        migration.operations = operations

    def describe_failure(self, error: Exception) -> str:
        """Return the error and the fix for the migration that has failed, "" if none has. Needs a new connection."""
        if isinstance(error, UncertainMigration | RepeatedMigration):
            return str(error)
        if self._running is None:
            return ""
        migration = self._running.migration
        failure = f"Migration {migration} failed: {error}"
        database = connections[self._connection.alias]
        if self._running.is_committed:
            return f"{failure}\nIt was applied, and the error came after its commit."
        if found := progress.unfinished(database).get(str(migration)):
            return f"{failure}\n{self._running.steps.advise(found)}"
        if str(migration) in progress.read(database):
            return failure
        if len(connections.settings) > 1 and _has_python(migration):
            return (
                f"{failure}\nIt was rolled back only in database {database.alias!r}. If its code has written to "
                "another database, those changes stay, and each further attempt repeats them."
            )
        return f"{failure}\nIt was rolled back."


def create_command() -> ResumableMigrate:
    """Return the command. It extends the project's own `migrate`, if there is one."""
    found = load_command_class(get_commands()["migrate"], "migrate")
    command: ResumableMigrate = type("Command", (ResumableMigrate, type(found)), {})()
    return command


def _start_buffer(database: Any, *, spills_early: bool) -> None:
    """Collect the pages of a migration's transaction, which then reach LiteFS in few requests."""
    connection = database.connection
    # With a transaction_mode of DEFERRED, the transaction has no lock yet.
    if getattr(database, "is_on_litefs", False) and connection.transaction.locks.has_writer_lock:
        from litefs_django.data.wal_buffer import WalBuffer  # needs Linux

        buffer = WalBuffer(connection, connection.database_file.settings.data_path, None)
        with suppress(sqlite3.OperationalError):  # this user has no access to DATA_PATH
            buffer.start(has_written=False)
        if buffer.is_started:
            connection.transaction.spill_guard.use_buffer(buffer, spills_early=spills_early)


def _has_python(migration: Migration) -> bool:
    """Return True if the migration may run the site's own code, as a subclass of RunSQL can."""
    return not all(changes_only_schema(operation) or type(operation) is RunSQL for operation in migration.operations)


def _keeps_all_data(operation: Operation) -> bool:
    return changes_only_schema(operation) and not isinstance(operation, RemoveField | DeleteModel)


@contextmanager
def _without_erasing(connection: Any) -> Iterator[None]:
    """Leave a copied table's old pages as they are, unless OPTIONS["init_command"] sets `secure_delete`.

    Debian's SQLite overwrites them with zeros, which doubles what LiteFS has to write and to replicate.
    """
    is_chosen = "secure_delete" in connection.settings_dict["OPTIONS"].get("init_command", "").lower()
    with connection.cursor() as cursor:
        must_change = not is_chosen and cursor.execute("PRAGMA main.secure_delete").fetchall() == [(1,)]
        if must_change:
            cursor.execute("PRAGMA main.secure_delete = FAST")
    opened = connection.connection
    try:
        yield
    finally:
        if must_change:
            with suppress(sqlite3.Error):  # the connection is closed
                opened.execute("PRAGMA main.secure_delete = ON").close()


def record_failure(connection: BaseDatabaseWrapper, failure: str) -> None:
    """Record a failure for the nodes that wait for this migration. It replaces the same one of an earlier attempt."""
    recorder = MigrationRecorder(connection)
    recorder.record_unapplied(_FAILURE, failure)
    recorder.record_applied(_FAILURE, failure)


def recorded_failures(connection: BaseDatabaseWrapper) -> set[Failure]:
    """Return the failures since migrations last succeeded. Raise OperationalError."""
    recorded = MigrationRecorder(connection).applied_migrations()
    return {Failure(row.pk, row.name) for (app, _), row in recorded.items() if app == _FAILURE}


def delete_failures(connection: BaseDatabaseWrapper) -> None:
    """Delete the records of failures, after all migrations have succeeded."""
    recorder = MigrationRecorder(connection)
    rows = recorder.migration_qs.filter(app=_FAILURE)
    if recorder.has_table() and rows.exists():
        rows.delete()
