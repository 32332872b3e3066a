"""`manage.py litefs_move ALIAS`: move a site from PostgreSQL or MySQL to SQLite. ../moving/ has the steps."""

from __future__ import annotations

import glob
import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DEFAULT_DB_ALIAS, DataError, Error, connection, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.executor import MigrationExecutor

from litefs_django import conf
from litefs_django.management.moving.comparison import compare, compare_values
from litefs_django.management.moving.rows import copy_rows, copy_sequence, protect_from_triggers
from litefs_django.management.moving.tables import ChangedValueError, Table, describe_left_out, find_tables


class Command(BaseCommand):
    help = "Fills the default database, a new SQLite file, with the rows of a PostgreSQL or MySQL database."
    requires_system_checks = []  # migrate runs them

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("alias", metavar="ALIAS", help="The old database's alias in DATABASES. It is only read.")

    def handle(self, *, alias: str, verbosity: int, **options: object) -> None:
        self._step = "opening the databases"  # for the message of an error
        try:
            _check_databases(alias)
            with _draft():
                rows, tables, left_out = self._move(connections[alias])
        except ChangedValueError as error:
            raise CommandError(f"A value cannot be moved. {error}\nNothing was moved.") from error
        except (Error, sqlite3.Error, OSError, ArithmeticError, TypeError, ValueError) as error:
            message = f"Failed while {self._step}: {str(error).rstrip('.')}."
            raise CommandError(f"{message}\nNothing was moved. Correct this, and try again.") from error
        for sentence in left_out:
            self.stderr.write(sentence, self.style.WARNING)
        if verbosity:
            file = connection.settings_dict["NAME"]
            self.stdout.write(f"Copied {rows} rows of {tables} tables to {file}, and compared them.")

    def _move(self, old: BaseDatabaseWrapper) -> tuple[int, int, list[str]]:
        """Return the numbers of rows and tables, and a sentence for each object that is left out."""
        self._step = "migrating the new file"
        with old.execute_wrapper(_refuse_query):
            call_command("migrate", run_syncdb=True, skip_checks=False, interactive=False, verbosity=0)
        self._step = "listing the tables"
        tables = find_tables(old)
        sequences = set()
        rows = 0
        with connection.constraint_checks_disabled(), transaction.atomic():
            with protect_from_triggers(tables):
                for table in tables:
                    self._step = f"copying {table.name}"
                    _copy_table(old, table)
                    sequences.add(copy_sequence(old, table))
            for table in tables:
                self._step = f"comparing {table.name}"
                rows += compare(old, table)
            self._step = "checking the foreign keys"
            connection.check_constraints()
        self._step = "finishing"
        return rows, len(tables), sorted(describe_left_out(old, tables, sequences))


def _copy_table(old: BaseDatabaseWrapper, table: Table) -> None:
    try:
        with transaction.atomic(old.alias):
            if old.vendor == "postgresql":
                with old.cursor() as cursor:
                    cursor.execute("SET LOCAL row_security = off")  # a policy that hides rows becomes an error
            copy_rows(old, table)
    except (DataError, ValueError):  # such as the date "infinity"; the driver does not name the row
        if table.model:
            old.close()
            compare_values(old, table, old.alias)
        raise


def _check_databases(alias: str) -> None:
    """Raise CommandError unless the old database has all migrations, and the new one is empty."""
    if alias == DEFAULT_DB_ALIAS or set(connections) != {DEFAULT_DB_ALIAS, alias} or connection.vendor != "sqlite":
        raise CommandError(f'DATABASES needs exactly two entries: a new SQLite file as "default", and "{alias}".')
    executor = MigrationExecutor(connections[alias])
    if plan := executor.migration_plan(executor.loader.graph.leaf_nodes()):
        raise CommandError(f'The old database lacks the migration {plan[0][0]}. Run "migrate" with the old settings.')
    if connection.introspection.table_names(include_views=True):
        raise CommandError(f"{connection.settings_dict['NAME']} already has tables. Delete it, or choose another file.")


@contextmanager
def _draft() -> Iterator[None]:
    """Point the default database at a temporary file, which becomes the database only if the block succeeds.

    On LiteFS, litefs_import does that. A plain file has no tables yet, so after a failure it is simply gone.
    """
    with connection.cursor() as cursor:
        name = cursor.execute("PRAGMA database_list").fetchone()[2]
    if not name:
        raise CommandError('The "default" database is in memory. Set its NAME to a new file.')
    file = Path(name)
    settings = dict(connection.settings_dict)
    is_on_litefs = getattr(connection, "is_on_litefs", False)
    parent = conf.read().data_path if is_on_litefs else file.parent
    prefix = f"{file.name}.unfinished-"
    connection.close()
    for stale in parent.glob(f"{glob.escape(prefix)}*"):  # of a process that was killed
        shutil.rmtree(stale, ignore_errors=True)
    with TemporaryDirectory(prefix=prefix, dir=parent) as directory:
        draft = Path(directory, file.name)
        if not is_on_litefs:
            file.rename(draft)  # keeps its owner and mode
        connection.settings_dict.update(NAME=str(draft), LITEFS_COPY=str(draft))  # the latter for our ENGINE
        try:
            yield
            with connection.cursor() as cursor:
                if cursor.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
                    raise CommandError("Another connection uses the new file. Nothing was moved.")
        finally:
            connection.close()
            connection.settings_dict.clear()
            connection.settings_dict.update(settings)
        if is_on_litefs:
            call_command("litefs_import", DEFAULT_DB_ALIAS, draft, interactive=False, verbosity=0)
            return
        for path in (str(file), f"{file}-wal", f"{file}-journal"):
            if os.path.lexists(path):
                raise CommandError(
                    f"Another process has created {path}. Nothing was moved. Stop it, and delete that file."
                )
        draft.replace(file)


def _refuse_query(*arguments: Any) -> None:
    raise CommandError("A migration uses the old database. Set DATABASE_ROUTERS = [], or give it another alias.")
