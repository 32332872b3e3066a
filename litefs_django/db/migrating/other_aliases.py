"""Stops an operation that runs for several databases from changing one of them twice (DESIGN.md)."""

from __future__ import annotations

import dis
import inspect
import re
import threading
from collections.abc import Callable
from functools import cached_property
from typing import Any, NoReturn

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, router, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration, RunPython
from django.db.migrations.operations.base import Operation

from litefs_django import conf
from litefs_django._litefs.errors import LiteFSError
from litefs_django.db.migrating.statements import Statement, StatementWatch

_UPDATE_OR_DELETE = re.compile(r"\s*(UPDATE|DELETE)\b(?!.*\bRETURNING\b)", re.IGNORECASE | re.DOTALL)
_WRITTEN_TABLE = re.compile(r'(?:INSERT (?:OR \w+ )?INTO|UPDATE|DELETE FROM) ["`]?(\w+)')

Run = Callable[[BaseDatabaseSchemaEditor], None]


class RepeatedMigration(LiteFSError):
    """An operation was stopped before it changed another database. The message contains the fix."""

    has_written = True  # False if the operation has left no change


class _Queried(BaseException):
    """Ends a probe. The site's `except Exception` does not catch it."""


class AliasGuard:
    """Guards one run of an operation. `parts` are the operations in it that run the site's Python code."""

    def __init__(
        self, migration: Migration, parts: list[Operation], run: Run, alias: str, *, is_backwards: bool
    ) -> None:
        self._migration = migration
        self._parts = parts
        self._run = run
        self._alias = alias
        self._is_backwards = is_backwards
        self._thread = threading.current_thread()
        self._watch = StatementWatch(self._execute, self._may_write_directly)
        self._rivals = [other for other in _migrated_besides(alias) if self._is_routed_to(other)]
        self._written: set[str] = set()
        self._refused = ""  # an alias
        self._failure: tuple[str, Exception] | None = None  # of the last failed query in another database
        self._running_for = alias  # another one during a probe
        self._first_queried: dict[str, str] = {}  # by `_running_for`

    def run(self, schema_editor: BaseDatabaseSchemaEditor, *, may_skip: bool) -> None:
        """Raise RepeatedMigration, also if the site's code has caught it.

        With `may_skip`, return instead if the run for another database does the same.
        """
        if not self._rivals:
            self._run(schema_editor)
            return
        cause = None
        try:
            with self._watch.watching():
                self._run(schema_editor)
        except Exception as error:
            if self._failure and self._failure[1] is error:
                self._refused = self._failure[0]
            if not self._refused:
                raise
            cause = error
        if self._refused and not (may_skip and self._can_leave_to_rival()):
            raise self._as_error() from cause

    def _is_routed_to(self, alias: str) -> bool:
        app = self._migration.app_label
        return any(router.allow_migrate(alias, app, **getattr(part, "hints", {})) for part in self._parts)

    def _can_leave_to_rival(self) -> bool:
        has_other_run = self._refused in self._rivals or DEFAULT_DB_ALIAS in self._rivals
        return self._ignores_alias and has_other_run and not self._written

    def _execute(self, statement: Statement) -> Any:
        target = statement.connection.alias
        self._first_queried.setdefault(self._running_for, target)
        if self._running_for != self._alias:
            raise _Queried
        try:
            return self._write(statement) if statement.may_write else statement.execute()
        except DatabaseError as error:
            # The other database has the tables of earlier or later migrations.
            is_foreign = self._alias not in (target, DEFAULT_DB_ALIAS) and self._ignores_alias
            if is_foreign and getattr(error.__cause__, "sqlite_errorname", "") == "SQLITE_ERROR":
                self._failure = (target, error)
            raise

    def _write(self, statement: Statement) -> Any:
        target = statement.connection.alias
        found = _WRITTEN_TABLE.match(statement.sql)
        table = found[1] if found else None
        if table and any(cache.get("LOCATION") == table for cache in settings.CACHES.values()):
            return statement.execute()
        if self._may_repeat(target, table or "") and not self._is_only_run(target):
            return self._execute_if_harmless(statement)
        self._written.add(target)
        return statement.execute()

    def _may_write_directly(self, target: str) -> bool:
        """SQLite calls this while it compiles a statement, when no probe can run."""
        self._first_queried.setdefault(self._running_for, target)
        if self._running_for != self._alias:
            return False
        if target not in self._written and self._may_repeat(target, "") and not self._is_trusted:
            self._refused = target
            return False
        self._written.add(target)
        return True

    def _may_repeat(self, target: str, table: str) -> bool:
        if target == self._alias:
            return False
        if self._alias == DEFAULT_DB_ALIAS and target not in self._rivals:
            return False
        if self._ignores_alias:
            return True
        is_repeatable = all(getattr(part, "hints", {}).get("litefs_repeatable") is True for part in self._parts)
        is_upload = table.startswith("litefs_files_")  # the rows of all databases share one storage
        return not (is_repeatable or is_upload)

    @cached_property
    def _ignores_alias(self) -> bool:
        name = "reverse_code" if self._is_backwards else "code"
        return all(type(part) is RunPython and _ignores_editor(getattr(part, name)) for part in self._parts)

    def _is_only_run(self, target: str) -> bool:
        """Return True if probes show that the runs for other databases differ from this one."""
        if self._ignores_alias or threading.current_thread() is not self._thread:
            return self._is_trusted
        if self._alias == DEFAULT_DB_ALIAS:
            return self._probe(target) != self._first_queried[self._alias]
        return not any(map(self._probe, self._rivals))

    @property
    def _is_trusted(self) -> bool:
        """True if a write is allowed where no probe can run: a plain `migrate` makes it, too."""
        return self._alias == DEFAULT_DB_ALIAS and not self._ignores_alias

    def _probe(self, alias: str) -> str:
        """Return the database that the run for this alias queries first, "" if it returns without a query."""
        if alias not in self._first_queried:
            self._running_for = alias
            try:
                with self._watch.nested():
                    self._run(connections[alias].schema_editor())
            except (_Queried, Exception):
                self._first_queried.setdefault(alias, alias)
            finally:
                self._running_for = self._alias
        return self._first_queried.setdefault(alias, "")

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
        self._refused = target
        raise RepeatedMigration(f"This statement would change database {target!r}.")

    def _as_error(self) -> RepeatedMigration:
        rival = self._refused if self._refused in self._rivals else self._rivals[0]
        needless = rival if self._alias == DEFAULT_DB_ALIAS else self._alias
        needed = self._alias if needless == rival else self._rivals[0]
        error = RepeatedMigration(
            f"Migration {self._migration} was stopped, because it could change database {self._refused!r} twice. It "
            f"runs for {self._alias!r} and for {rival!r}, and its code uses {self._refused!r} while {self._alias!r} is "
            f"migrated. If {needless!r} needs no tables of the app {self._migration.app_label!r}, let allow_migrate() "
            "of a router in DATABASE_ROUTERS return False for that database and app. Otherwise, let the code write "
            f"only to schema_editor.connection.alias, or return at once unless that alias is {needed!r}."
        )
        error.has_written = bool(self._written)
        return error


def _migrated_besides(alias: str) -> list[str]:
    """Return the other databases that litefs_migrate or a plain `migrate` migrates. Aliases of one file count once."""
    own_name = connections.settings[alias]["NAME"]
    aliases = dict.fromkeys([DEFAULT_DB_ALIAS, *conf.databases()])
    return [
        other
        for other in aliases
        if connections.settings[other]["NAME"] != own_name
        if connections.settings[other]["ENGINE"] != "django.db.backends.dummy"
    ]


def _ignores_editor(function: object) -> bool:
    """Return True if the function certainly never reads its second argument, which names the database."""
    if not inspect.isfunction(function) or function.__code__.co_argcount < 2:
        return False
    code = function.__code__
    used = set(code.co_cellvars)
    for instruction in dis.get_instructions(code):
        if instruction.opcode in dis.haslocal:
            # Since Python 3.13, an instruction can name two variables.
            used.update(instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval])
    return code.co_varnames[1] not in used and {"locals", "vars"}.isdisjoint(code.co_names)
