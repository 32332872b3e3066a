"""Stops an operation that runs for several databases from changing one of them twice (DESIGN.md).

Django runs a RunPython once for each database, but `Model.objects` writes to the same one each time. Terms:

- The *alias* is the database that is being migrated. The *target* is the one that a statement uses.
- The *rivals* are the other databases that also run the operation.
- The code *knows its alias* once it has used `schema_editor.connection`. Until then, it does the same for each rival.
"""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, NoReturn

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, router, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration, RunPython
from django.db.migrations.operations.base import Operation

from litefs_django.conf import site_conf
from litefs_django.migrating.changed_files import watching_files
from litefs_django.migrating.statements import Statement, StatementWatch
from litefs_django.system.errors import LiteFSError

_UPDATE_OR_DELETE = re.compile(r"\s*(UPDATE|DELETE)\b(?!.*\bRETURNING\b)", re.IGNORECASE | re.DOTALL)
_WRITTEN_TABLE = re.compile(r'(?:INSERT (?:OR \w+ )?INTO|UPDATE|DELETE FROM) ["`]?(\w+)')

Run = Callable[[BaseDatabaseSchemaEditor], None]

# The operations that this process has unapplied completely without any use of the schema editor.
_undone_for_all: set[Operation] = set()


class RepeatedMigration(LiteFSError):
    """An operation was stopped before it changed another database or a file. The message contains the fix."""

    has_written = True  # False if the operation has left no change


class _Failure(NamedTuple):
    """The error of a statement that does not fit the tables of its target."""

    target: str
    error: DatabaseError


class AliasGuard:
    """Guards one run of an operation. `parts` are the operations in it that run the site's Python code."""

    def __init__(self, migration: Migration, parts: list[Operation], run: Run, alias: str) -> None:
        self._migration = migration
        self._parts = parts
        self._run = run
        self._alias = alias
        self._watch = StatementWatch(self._execute, self._permit_direct_write)
        self._rivals = _find_rivals(alias, migration.app_label, parts)

        # The rest records what the site's code has done so far.
        self._knows_alias = False
        # True once a change of a database or of a file was allowed.
        self._has_written = False
        # The database and the file whose change was prevented. The code may catch the error, so these decide.
        self._refused_target: str | None = None
        self._refused_file: str | None = None
        # It counts as a refusal only if the code does not catch it.
        self._last_failure: _Failure | None = None

    @property
    def _was_stopped(self) -> bool:
        return self._refused_target is not None or self._refused_file is not None

    def run(self, schema_editor: BaseDatabaseSchemaEditor, *, may_skip: bool) -> None:
        """Run the operation. Raise RepeatedMigration if it was stopped, also if the site's code has caught that.

        With `may_skip`, return instead if the run for another database has done the same.
        """
        if not self._rivals:
            self._run(schema_editor)
            return
        cause = None
        try:
            with self._observing(schema_editor), self._watch.watching(), watching_files(self._check_file):
                self._run(schema_editor)
        except Exception as error:
            if self._last_failure is not None and self._last_failure.error is error:
                self._refused_target = self._last_failure.target
            if not self._was_stopped:
                raise
            cause = error
        # Code that does not know its alias does the same for each database. So one complete run undoes it for all.
        is_same_for_all = may_skip and not self._knows_alias
        if self._was_stopped:
            is_undone_already = is_same_for_all and _undone_for_all.issuperset(self._parts)
            if self._has_written or not is_undone_already:
                raise self._as_error() from cause
        elif is_same_for_all:
            _undone_for_all.update(self._parts)

    @contextmanager
    def _observing(self, schema_editor: BaseDatabaseSchemaEditor) -> Iterator[None]:
        """Set `_knows_alias`. RunPython's own use of the connection, for the routers, does not count."""
        original = type(schema_editor)

        def get_attribute(editor: BaseDatabaseSchemaEditor, name: str) -> Any:
            # RunPython and the site's code read the same attribute of the same object. Only the caller differs.
            if name == "connection" and sys._getframe(1).f_globals.get("__name__") != RunPython.__module__:
                self._knows_alias = True
            return original.__getattribute__(editor, name)

        schema_editor.__class__ = type(original.__name__, (original,), {"__getattribute__": get_attribute})
        try:
            yield
        finally:
            schema_editor.__class__ = original

    def _check_file(self, file: str) -> None:
        """Let code that does not know its alias change an existing file only in the run for `default`."""
        if self._alias != DEFAULT_DB_ALIAS and not self._knows_alias:
            self._refused_file = file
            raise RepeatedMigration(f"This call would change the file {file}.")
        self._has_written = True

    def _execute(self, statement: Statement) -> Any:
        target = statement.connection.alias
        try:
            return self._write(statement) if statement.may_write else statement.execute()
        except DatabaseError as error:
            # The other database has the tables of earlier or later migrations.
            is_foreign = self._alias not in (target, DEFAULT_DB_ALIAS) and not self._knows_alias
            if is_foreign and getattr(error.__cause__, "sqlite_errorname", "") == "SQLITE_ERROR":
                self._last_failure = _Failure(target, error)
            raise

    def _write(self, statement: Statement) -> Any:
        target = statement.connection.alias
        found = _WRITTEN_TABLE.match(statement.sql)
        table = found[1] if found else None
        if table and any(cache.get("LOCATION") == table for cache in settings.CACHES.values()):
            return statement.execute()
        if self._may_repeat(target, table):
            return self._execute_if_harmless(statement)
        self._has_written = True
        return statement.execute()

    def _permit_direct_write(self, target: str) -> bool:
        """Decide on a write that bypasses Django's cursors."""
        if self._may_repeat(target, table=None):
            self._refused_target = target
            return False
        self._has_written = True
        return True

    def _may_repeat(self, target: str, table: str | None) -> bool:
        """Return True if the run for another database may make the same write. DESIGN.md has a table of the cases."""
        if target == self._alias:
            return False
        if self._alias == DEFAULT_DB_ALIAS and target not in self._rivals:
            return False
        if not self._knows_alias:
            return True
        is_repeatable = all(getattr(part, "hints", {}).get("litefs_repeatable") is True for part in self._parts)
        # The rows of all databases share one storage.
        is_upload = table is not None and table.startswith("litefs_files_")
        return not (is_repeatable or is_upload)

    def _execute_if_harmless(self, statement: Statement) -> Any:
        """Allow a statement that finds no row to change. Raise RepeatedMigration for any other."""
        database = statement.connection
        if database.vendor != "sqlite" or not _UPDATE_OR_DELETE.match(statement.sql):
            self._refuse(database.alias)
        with transaction.atomic(database.alias):
            before = database.connection.total_changes
            result = statement.execute()
            if database.connection.total_changes != before:
                self._refuse(database.alias)
        return result

    def _refuse(self, target: str) -> NoReturn:
        self._refused_target = target
        raise RepeatedMigration(f"This statement would change database {target!r}.")

    def _as_error(self) -> RepeatedMigration:
        refused = self._refused_target
        rival = refused if refused is not None and refused in self._rivals else self._rivals[0]
        # The advice keeps the operation for `default` if possible.
        needless = rival if self._alias == DEFAULT_DB_ALIAS else self._alias
        target = f"the file {self._refused_file}" if refused is None else f"database {refused!r}"
        fix = "let the code write only to schema_editor.connection.alias"
        # The target's own run may write to it. So may that for `default`, if the target has none.
        writer = refused if refused in self._rivals else DEFAULT_DB_ALIAS
        if writer in self._rivals:
            fix += f", or change {target} only if that alias is {writer!r}"
        error = RepeatedMigration(
            f"Migration {self._migration} was stopped, because it could change {target} twice. It "
            f"runs for {self._alias!r} and for {rival!r}, and its code uses {target} while {self._alias!r} is "
            f"migrated. If {needless!r} needs no tables of the app {self._migration.app_label!r}, let allow_migrate() "
            f"of a router in DATABASE_ROUTERS return False for that database and app. Otherwise, {fix}."
        )
        error.has_written = self._has_written
        return error


def _find_rivals(alias: str, app: str, parts: list[Operation]) -> list[str]:
    """Return the other databases for which litefs_migrate or a plain `migrate` runs one of these operations."""
    own_name = connections.settings[alias]["NAME"]
    rivals = []
    for other in dict.fromkeys([DEFAULT_DB_ALIAS, *site_conf.databases()]):
        database = connections.settings[other]
        # Aliases of one file count once.
        if database["NAME"] == own_name or database["ENGINE"] == "django.db.backends.dummy":
            continue
        if any(router.allow_migrate(other, app, **getattr(part, "hints", {})) for part in parts):
            rivals.append(other)
    return rivals
