"""Runs each operation of a migration once, in either direction, also if the process or the primary changes."""

import hashlib
import inspect
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from functools import cached_property, partial
from typing import Any

from django.db import DatabaseError, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration, RunPython, RunSQL, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation, OperationCategory
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState
from django.db.migrations.writer import OperationWriter

from litefs_django.db.backends.sqlite3.sql_parser import StatementKind, classify_sql
from litefs_django.migrating import progress
from litefs_django.migrating.other_aliases import AliasGuard, RepeatedMigration, Run
from litefs_django.migrating.progress import Progress
from litefs_django.system.errors import LiteFSError

_SCHEMA_CHANGES = {OperationCategory.ADDITION, OperationCategory.REMOVAL, OperationCategory.ALTERATION}
# Statements that have the same effect inside a transaction. None includes WITH.
_PLAIN_SQL = {StatementKind.READ, StatementKind.DML, StatementKind.WRITE, None}
_INDEXED_TABLE = re.compile(r'^CREATE (?:UNIQUE )?INDEX "[^"]+" ON "([^"]+)"')

# Gets the schema editor, and a function that runs the operation with any schema editor.
_Runner = Callable[[BaseDatabaseSchemaEditor, Run], None]


class UncertainMigration(LiteFSError):
    """Only a person can tell which operations of a migration have run. The message contains the fix."""


class Hook(Operation):
    """Calls a function with the schema editor and the state, in both directions."""

    def __init__(self, function: Callable[[BaseDatabaseSchemaEditor, ProjectState], object]) -> None:
        self._function = function

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        pass

    def database_forwards(self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, *states: ProjectState) -> None:
        self._function(schema_editor, states[1])

    database_backwards: Any = database_forwards


def run_deferred_sql(schema_editor: BaseDatabaseSchemaEditor, state: ProjectState | None = None) -> None:
    """Create the indexes of new tables. If none is left to create, Django records the migration in its transaction.

    A transaction around Django's would do that, too. But after its savepoint, SQLite before 3.50.2 must keep each
    changed page in memory (../db/backends/sqlite3/writing/large_transactions.py).
    """
    for sql in schema_editor.deferred_sql:
        schema_editor.execute(sql, None)
    schema_editor.deferred_sql.clear()


class Steps:
    """The operations of a migration, and its record. Create it first: running an operation can change its digest."""

    def __init__(self, migration: Migration, connection: Any, *, is_backwards: bool = False) -> None:
        self._migration = migration
        self._operations = list(migration.operations)
        self._name = str(migration)
        self._connection = connection
        self._is_backwards = is_backwards
        self._stored = progress.read(connection).get(self._name)
        self._unfinished = progress.unfinished(connection)
        is_plain = migration.atomic and all(map(changes_only_schema, self._operations))
        self.are_recorded = bool(self._stored) or not is_plain
        self._digests = _prefix_digests(migration) if self.are_recorded else []

    def wrap(self) -> list[Operation]:
        """Return the operations to run instead of the migration's. Raise UncertainMigration."""
        self._check_others()
        guarded = [self._guarded(operation) for operation in self._operations]
        if not self.are_recorded:
            return guarded
        count = len(self._operations) if self._is_backwards else 0
        if found := self._unfinished.get(self._name):
            if not self.can_continue(found):
                raise UncertainMigration(self.advise(found))
            count = found.touched if self._is_backwards else found.done
        steps: list[Operation] = []
        for index, operation in enumerate(guarded):
            is_applied = index < count
            must_run = is_applied if self._is_backwards else not is_applied
            runner = partial(self._run, index) if must_run else _skip
            steps.append(_Wrapped(operation, runner))
        # Django reverses the list for a rollback.
        catch_up = Hook(self._create_missed_indexes)
        return [*steps, catch_up] if self._is_backwards else [catch_up, *steps]

    def _create_missed_indexes(self, schema_editor: BaseDatabaseSchemaEditor, state: ProjectState) -> None:
        """Create the indexes that an earlier run has deferred, unless it has lived to create them."""
        found = self._unfinished.get(self._name)
        if found is None or not found.deferred:
            return
        with self._connection.cursor() as cursor:
            existing = dict(cursor.execute("SELECT name, sql FROM sqlite_master").fetchall())
        for sql in found.deferred:
            # A person may have undone the operation that has created the table.
            table = _INDEXED_TABLE.search(sql)
            if sql not in existing.values() and (table is None or table[1] in existing):
                schema_editor.execute(sql, None)

    def _guarded(self, operation: Operation) -> Operation:
        """Add an AliasGuard if the operation has the site's Python code, which can use any database."""
        parts = _python_parts(operation)
        # Leaving out a SeparateDatabaseAndState would also leave out its other operations.
        may_skip = self._is_backwards and list(database_operations([operation])) == parts

        def guard(schema_editor: BaseDatabaseSchemaEditor, run: Run) -> None:
            alias = schema_editor.connection.alias
            AliasGuard(self._migration, parts, run, alias).run(schema_editor, may_skip=may_skip)

        return _Wrapped(operation, guard) if parts else operation

    def is_described_by(self, found: Progress) -> bool:
        """Return True if the record refers to the same operations that the migration has now."""
        return found.touched < len(self._digests) and found.digest in (self._digests[found.touched], self._file_digest)

    def can_continue(self, found: Progress) -> bool:
        """Return True if the record fits this migration, and no operation would run twice without permission."""
        if not self.is_described_by(found):
            return False
        if not found.is_begun:
            return True
        hints = getattr(self._operations[found.done], "hints", {})
        return hints.get("litefs_repeatable") is True

    def advise(self, found: Progress) -> str:
        """Return the state of the migration, and what to do."""
        state = f"Migration {found.describe(self._name)}."
        if self.can_continue(found):
            return f"{state} The next run continues from there."
        if not self.is_described_by(found):
            state += " But this was recorded for another version of the migration, or by an earlier litefs_django."
        listed = "".join(f"\n  {number}. {step.describe()}" for number, step in enumerate(self._operations, 1))
        command = progress.record_command(self._connection.alias, self._name, self._file_digest)
        return (
            f"{state} Its operations are now:{listed}\nOn the primary, complete or undo any operation that was "
            f"interrupted. Then run {command}, where COUNT is the number of these operations that are applied. "
            f"The next {'rollback' if self._is_backwards else 'deploy or litefs_migrate'} continues from there."
        )

    def check_unchanged(self, *hook_arguments: object) -> None:
        """Raise UncertainMigration if another primary has worked on the migration since this process planned it."""
        rows = MigrationRecorder(self._connection).migration_qs
        migration = self._migration
        # Django records a squashed migration under the names of those that it replaces.
        keys = migration.replaces or [(migration.app_label, migration.name)]
        app, name = keys[0]
        # A write: after a read, a DEFERRED transaction could not wait for other writers.
        is_applied = rows.filter(app=app, name=name).update(name=name) > 0
        found = progress.read(self._connection).get(self._name)
        if found is None and self._stored and self._stored.is_begun:
            # The operation itself has cleaned django_migrations.
            found = self._stored
        if is_applied != self._is_backwards or found != self._stored:
            raise UncertainMigration(f"Another process has changed migration {self._name}. Run the command again.")

    def _check_others(self) -> None:
        """Raise UncertainMigration if another migration of the app is unfinished.

        That one may be this migration under an earlier name, or share its tables.
        """
        for name, found in self._unfinished.items():
            if name != self._name and name.partition(".")[0] == self._migration.app_label and found.touched:
                other_fix = progress.how_to_give_up(self._connection.alias, name, is_backwards=found.is_backwards)
                raise UncertainMigration(
                    f"Migration {self._name} cannot run, because {found.describe(name)}. Finish that one first, "
                    f"without renaming or squashing it. Or {other_fix}."
                )

    def _run(self, index: int, schema_editor: BaseDatabaseSchemaEditor, run: Run) -> None:
        """Run an operation, and save the record before and after it.

        In a transaction, the first record is committed only if the operation's code commits by itself.
        """
        connection = self._connection
        is_atomic = self._migration.atomic
        is_open = connection.connection is not None and connection.connection.in_transaction
        needs_transaction = not is_atomic and not is_open and self._fits_transaction(self._operations[index])
        with transaction.atomic(connection.alias) if needs_transaction else nullcontext():
            self._save(schema_editor, index, is_begun=True)
            try:
                run(schema_editor)
            except RepeatedMigration as error:
                if not (error.has_written or connection.in_atomic_block):
                    self._save(schema_editor, index + 1 if self._is_backwards else index, is_begun=False)
                raise
            except Exception:
                if is_atomic:
                    self._rescue_indexes(schema_editor)
                raise
            if not is_atomic:
                run_deferred_sql(schema_editor)
            self._save(schema_editor, index if self._is_backwards else index + 1, is_begun=False)

    def _rescue_indexes(self, schema_editor: BaseDatabaseSchemaEditor) -> None:
        """Create the deferred indexes if the site's code has committed their tables: there may be no next run."""
        connection = self._connection
        if connection.connection is None or connection.connection.in_transaction:
            return
        with suppress(DatabaseError):  # the operation's own error is reported
            # SQLite may also have rolled back. Then the record is gone, too.
            if progress.read(connection).get(self._name) == self._stored:
                run_deferred_sql(schema_editor)

    def _save(self, schema_editor: BaseDatabaseSchemaEditor, count: int, *, is_begun: bool) -> None:
        if not self._migration.atomic:
            self.check_unchanged()
        touched = count + 1 if is_begun else count
        digest = self._file_digest if self._is_backwards else self._digests[touched]
        deferred = tuple(str(sql) for sql in schema_editor.deferred_sql)
        self._stored = Progress(count, is_begun, digest, self._is_backwards, deferred)
        progress.save(self._connection, self._name, self._stored)

    def _fits_transaction(self, operation: Operation) -> bool:
        """Return True if the operation can run in one transaction. The site's code may manage its own."""
        if operation.atomic or changes_only_schema(operation):
            return True
        if type(operation) is RunSQL:
            sql = operation.reverse_sql if self._is_backwards else operation.sql
            statements = sql if isinstance(sql, list | tuple) else self._connection.ops.prepare_sql_script(sql)
            texts = [str(entry[0] if isinstance(entry, list | tuple) else entry) for entry in statements]
            return len(texts) <= 1 and all(classify_sql(text) in _PLAIN_SQL for text in texts)
        if type(operation) is RunPython:
            code = operation.reverse_code if self._is_backwards else operation.code
            return code is RunPython.noop
        # Django's own subclass of RunPython renames a content type.
        return isinstance(operation, RunPython) and _is_from_django(operation)

    @cached_property
    def _file_digest(self) -> str:
        return _digest([_source(self._migration), *(type(operation).__qualname__ for operation in self._operations)])


class _Wrapped(Operation):
    """An operation whose changes of the database are made by `runner`, in both directions."""

    def __init__(self, operation: Operation, runner: _Runner) -> None:
        self._operation = operation
        self._runner = runner
        self.reversible = operation.reversible  # type: ignore[misc]

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        self._operation.state_forwards(app_label, state)

    def database_forwards(self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, *states: ProjectState) -> None:
        self._runner(schema_editor, lambda editor: self._operation.database_forwards(app_label, editor, *states))

    def database_backwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, *states: ProjectState
    ) -> None:
        self._runner(schema_editor, lambda editor: self._operation.database_backwards(app_label, editor, *states))


def _skip(schema_editor: BaseDatabaseSchemaEditor, run: Run) -> None:
    """Leave the database as it is, because an earlier run has finished the operation, or has never reached it."""


def _python_parts(operation: Operation) -> list[Operation]:
    """Return the operations in this one that run the site's Python code."""
    return [part for part in database_operations([operation]) if type(part) is RunPython or not _is_from_django(part)]


def database_operations(listed: Iterable[Operation]) -> Iterator[Operation]:
    """Yield the operations, with those of each SeparateDatabaseAndState in its place."""
    for operation in listed:
        if isinstance(operation, SeparateDatabaseAndState):
            yield from database_operations(operation.database_operations)
        if type(operation) is not SeparateDatabaseAndState:  # a subclass may do more
            yield operation


def changes_only_schema(operation: Operation) -> bool:
    return all(part.category in _SCHEMA_CHANGES for part in database_operations([operation]))


def has_own_code(operation: Operation) -> bool:
    """Return True for RunPython, RunSQL, and each class that is not Django's."""
    parts = database_operations([operation])
    return any(isinstance(part, RunPython | RunSQL) or not _is_from_django(part) for part in parts)


def _is_from_django(operation: Operation) -> bool:
    return type(operation).__module__.startswith("django.")


def _prefix_digests(migration: Migration) -> list[str]:
    """Return the digests of the first 0, 1, 2, ... operations."""
    digests = [_digest([])]
    for operation in migration.operations:
        digests.append(_digest([digests[-1], *_content(operation, migration)]))
    return digests


def _content(operation: Operation, migration: Migration) -> list[str]:
    """Return what an operation does. Python code can depend on anything in the migration's file."""
    content = [_source(migration)] if _python_parts(operation) else []
    for part in database_operations([operation]):
        if isinstance(part, RunPython):
            content.append(getattr(part.code, "__qualname__", ""))
            continue
        written = _source(migration)
        with suppress(Exception):  # a handwritten operation can have any arguments
            written = OperationWriter(part).serialize()[0]
        content.append(written)
    return content


def _source(migration: Migration) -> str:
    module: Any = inspect.getmodule(type(migration))
    # Ask the loader, because the module may be in a zip file.
    return str(module.__loader__.get_data(module.__file__), "latin-1")


def _digest(parts: list[str]) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]
