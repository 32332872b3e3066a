"""Runs the steps of a move in their order, and names the step in which an error occurs."""

import sqlite3
from typing import Any, NamedTuple

from django.core.management import call_command
from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS, DataError, Error, connection, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.executor import MigrationExecutor

from litefs_django.data.converting.comparison import compare, compare_values
from litefs_django.data.converting.draft import draft_database
from litefs_django.data.converting.rows import copy_rows, copy_sequence, protect_from_triggers
from litefs_django.data.converting.tables import ChangedValueError, Table, describe_left_out, find_tables


class Moved(NamedTuple):
    rows: int
    tables: int
    left_out: list[str]  # a sentence for each thing that only the old database has


class Transfer:
    """Fills the default database, a new SQLite file, from the database `alias`."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._step = "opening the databases"  # the current one, for the message of an error

    def run(self) -> Moved:
        """Move all rows, or raise CommandError and move none."""
        try:
            _check_databases(self._alias)
            with draft_database():
                old = connections[self._alias]
                self._step = "migrating the new file"
                with old.execute_wrapper(_refuse_query):
                    call_command("migrate", run_syncdb=True, skip_checks=False, interactive=False, verbosity=0)
                self._step = "listing the tables"
                tables = find_tables(old)
                rows, sequences = self._copy_and_compare(old, tables)
                self._step = "finishing"
                left_out = sorted(describe_left_out(old, tables, sequences))
        except ChangedValueError as error:
            raise CommandError(f"A value cannot be moved. {error}\nNothing was moved.") from error
        except (Error, sqlite3.Error, OSError, ArithmeticError, TypeError, ValueError) as error:
            # Drivers and fields raise the last three for values that they cannot convert.
            message = f"Failed while {self._step}: {str(error).rstrip('.')}."
            raise CommandError(f"{message}\nNothing was moved. Correct this, and try again.") from error
        return Moved(rows, len(tables), left_out)

    def _copy_and_compare(self, old: BaseDatabaseWrapper, tables: list[Table]) -> tuple[int, set[str]]:
        """Fill the tables in one transaction. Return the number of rows, and the names of the copied sequences."""
        sequences = set()
        rows = 0
        with connection.constraint_checks_disabled(), transaction.atomic():
            with protect_from_triggers(tables):
                for table in tables:
                    self._step = f"copying {table.name}"
                    _copy_table(old, table)
                    if sequence := copy_sequence(old, table):
                        sequences.add(sequence)
            for table in tables:
                self._step = f"comparing {table.name}"
                rows += compare(old, table)
            self._step = "checking the foreign keys"
            connection.check_constraints()
        return rows, sequences


def _check_databases(alias: str) -> None:
    """Raise CommandError unless the old database has all migrations, and the new one is empty."""
    if alias == DEFAULT_DB_ALIAS or set(connections) != {DEFAULT_DB_ALIAS, alias} or connection.vendor != "sqlite":
        raise CommandError(f'DATABASES needs exactly two entries: a new SQLite file as "default", and "{alias}".')
    executor = MigrationExecutor(connections[alias])
    if plan := executor.migration_plan(executor.loader.graph.leaf_nodes()):
        migration, _ = plan[0]
        raise CommandError(f'The old database lacks the migration {migration}. Run "migrate" with the old settings.')
    if connection.introspection.table_names(include_views=True):
        raise CommandError(f"{connection.settings_dict['NAME']} already has tables. Delete it, or choose another file.")


def _refuse_query(*arguments: Any) -> None:
    """An execute wrapper for the old database, which a router could otherwise let a migration change."""
    raise CommandError("A migration uses the old database. Set DATABASE_ROUTERS = [], or give it another alias.")


def _copy_table(old: BaseDatabaseWrapper, table: Table) -> None:
    try:
        with transaction.atomic(old.alias):
            if old.vendor == "postgresql":
                with old.cursor() as cursor:
                    cursor.execute("SET LOCAL row_security = off")  # a policy that hides rows becomes an error
            copy_rows(old, table)
    except DataError, ValueError:  # such as the date "infinity"; the driver does not name the row
        if table.model:
            old.close()  # the driver may be in the middle of a result
            # Comparing the old table with itself reads each value, and raises ChangedValueError for the unreadable one.
            compare_values(old, table, old.alias)
        raise
