"""Django's `migrate` for the primary: after a change of primary, the next one can continue it."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from django.core.management import get_commands, load_command_class
from django.core.management.commands import migrate
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import DeleteModel, Migration, RemoveField, RunSQL, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation, OperationCategory
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

# Values of `app` in the table django_migrations. No app can have these names, so Django ignores the rows.
_FINISHED_OPERATION = "litefs_migrate.operation"
_FAILURE = "litefs_migrate.failure"

_SCHEMA_CHANGES = {OperationCategory.ADDITION, OperationCategory.REMOVAL, OperationCategory.ALTERATION}


class ResumableMigrate(migrate.Command):
    """Django's `migrate`, which commits each migration together with its record in django_migrations.

    - Django itself uses a second transaction for the record if a migration has deferred SQL.
    - With `atomic = False`, each operation has a record of its own. The next run skips these operations.

    `failure` is the error and the fix for the migration that has failed, "" if none has.
    """

    failure = ""

    def handle(self, *args: Any, **options: Any) -> None:
        self._connection = connections[options["database"]]
        self._migration: Migration | None = None
        self._steps: list[_Step] = []
        try:
            with ExitStack() as self._changes:
                super().handle(*args, **options)
        except Exception as error:
            if self._migration is not None:
                self.failure = self._describe_failure(self._migration, error)
            raise

    def migration_progress_callback(self, action: str, migration: Migration | None = None, fake: bool = False) -> None:
        if action == "apply_start" and migration is not None:
            self._migration = migration
            if all(map(_keeps_all_data, migration.operations)):
                self._changes.enter_context(_without_erasing(self._connection))
            self._changes.callback(setattr, migration, "operations", migration.operations)  # for post_migrate
            if migration.atomic:
                self._commit = _CommitWatch()
                migration.operations = [_Buffered(migration), self._commit, *migration.operations, _DeferredSql()]
            else:
                self._steps = migration.operations = _as_steps(migration, self._connection)
        elif action == "apply_success":
            self._changes.close()
            self._migration = None
        super().migration_progress_callback(action, migration, fake)

    def _describe_failure(self, migration: Migration, error: Exception) -> str:
        name = f"{migration.app_label}.{migration.name}"
        failure = f"Migration {name} failed: {error}"
        if migration.atomic:
            outcome = "applied, and the error came after its commit" if self._commit.has_happened else "rolled back"
            return f"{failure}\nIt was {outcome}."
        step = next((step for step in self._steps if not step.is_finished), None)
        if step is None:
            return failure
        return (
            f"{failure}\nThe migration has atomic = False, and operation {step.name!r} may be partly applied. On the "
            "primary, undo the changes of this operation and run litefs_migrate again: it skips the operations before. "
            "Or make the remaining changes of the migration yourself, and run "
            f"'manage.py migrate {migration.app_label} {migration.name} --fake'."
        )


def create_command() -> ResumableMigrate:
    """Return the command. It extends the project's own `migrate`, if there is one."""
    found = load_command_class(get_commands()["migrate"], "migrate")
    command: ResumableMigrate = type("Command", (ResumableMigrate, type(found)), {})()
    return command


class _Buffered(Operation):
    """Collects the pages of a migration's transaction, which then reach LiteFS in few requests."""

    def __init__(self, migration: Migration) -> None:
        self._has_python = not all(_changes_only_schema(it) or type(it) is RunSQL for it in migration.operations)

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        pass

    def database_forwards(self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, *states: ProjectState) -> None:
        database: Any = schema_editor.connection
        connection = database.connection
        # With a transaction_mode of DEFERRED, the transaction has no lock yet.
        if getattr(database, "is_on_litefs", False) and connection.transaction.locks.has_writer_lock:
            from litefs_django.management.wal_buffer import WalBuffer  # needs Linux

            buffer = WalBuffer(connection, connection.database_file.settings.data_path, None)
            with suppress(sqlite3.OperationalError):  # this user has no access to DATA_PATH
                buffer.start(has_written=False)
            if buffer.is_started:
                connection.transaction.spill_guard.use_buffer(buffer, spills_early=not self._has_python)


class _CommitWatch(Operation):
    """Notes the commit of a migration, before any other on_commit() hook can fail."""

    has_happened = False

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        pass

    def database_forwards(self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, *states: ProjectState) -> None:
        schema_editor.connection.on_commit(lambda: setattr(self, "has_happened", True))


class _DeferredSql(Operation):
    """Creates the indexes of new tables. If none is left to create, Django records the migration in its transaction.

    A transaction around Django's would do that, too. But after its savepoint, older versions of SQLite must keep each
    changed page in memory (db/backends/sqlite3/writing/large_transactions.py).
    """

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        pass

    def database_forwards(self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, *states: ProjectState) -> None:
        for sql in schema_editor.deferred_sql:
            schema_editor.execute(sql, None)
        schema_editor.deferred_sql.clear()


class _Step(Operation):
    """An operation of a migration with `atomic = False`, which is recorded in django_migrations and runs only once."""

    def __init__(self, operation: Operation, name: str, *, is_finished: bool) -> None:
        self.operation = operation
        self.name = name
        self.is_finished = is_finished
        # A schema change takes several statements in SQLite. RunPython and RunSQL choose their own transactions.
        self.atomic = operation.atomic or _changes_only_schema(operation)  # type: ignore[misc]

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        self.operation.state_forwards(app_label, state)

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        if self.is_finished:
            return
        self.operation.database_forwards(app_label, schema_editor, from_state, to_state)
        _DeferredSql().database_forwards(app_label, schema_editor, from_state, to_state)
        MigrationRecorder(schema_editor.connection).record_applied(_FINISHED_OPERATION, self.name)
        self.is_finished = True


def _changes_only_schema(operation: Operation) -> bool:
    if isinstance(operation, SeparateDatabaseAndState):
        return all(map(_changes_only_schema, operation.database_operations))
    return operation.category in _SCHEMA_CHANGES


def _keeps_all_data(operation: Operation) -> bool:
    if isinstance(operation, SeparateDatabaseAndState):
        return all(map(_keeps_all_data, operation.database_operations))
    return _changes_only_schema(operation) and not isinstance(operation, RemoveField | DeleteModel)


@contextmanager
def _without_erasing(connection: Any) -> Iterator[None]:
    """Leave a copied table's old pages as they are, unless OPTIONS["init_command"] sets `secure_delete`.

    Debian's SQLite overwrites them with zeros, which doubles what LiteFS has to write and to replicate.
    """
    with connection.cursor() as cursor:
        is_chosen = "secure_delete" in connection.settings_dict["OPTIONS"].get("init_command", "").lower()
        if is_changed := not is_chosen and cursor.execute("PRAGMA main.secure_delete").fetchall() == [(1,)]:
            cursor.execute("PRAGMA main.secure_delete = FAST")
    opened = connection.connection
    try:
        yield
    finally:
        with suppress(sqlite3.Error):  # the connection is closed
            if is_changed:
                opened.execute("PRAGMA main.secure_delete = ON").close()


def _as_steps(migration: Migration, connection: BaseDatabaseWrapper) -> list[_Step]:
    finished = MigrationRecorder(connection).applied_migrations()
    steps = []
    for number, operation in enumerate(migration.operations, 1):
        # The name contains the description, because a corrected migration may have other operations.
        name = f"{migration.app_label}.{migration.name} {number}: {operation.describe()}"
        steps.append(_Step(operation, name, is_finished=(_FINISHED_OPERATION, name) in finished))
    return steps


def record_failure(connection: BaseDatabaseWrapper, failure: str) -> None:
    """Record a failure for the nodes that wait for this migration."""
    MigrationRecorder(connection).record_applied(_FAILURE, failure)


def recorded_failures(connection: BaseDatabaseWrapper) -> set[tuple[int, str]]:
    """Return the failures since migrations last succeeded, with their primary keys. Raise OperationalError."""
    recorded = MigrationRecorder(connection).applied_migrations()
    return {(row.pk, row.name) for (app, _), row in recorded.items() if app == _FAILURE}


def delete_records(connection: BaseDatabaseWrapper) -> None:
    """Delete the records of failures and single operations, after all migrations have succeeded."""
    recorder = MigrationRecorder(connection)
    rows = recorder.migration_qs.filter(app__in=[_FINISHED_OPERATION, _FAILURE])
    if recorder.has_table() and rows.exists():
        rows.delete()
