"""Copies tables with SQL. dumpdata and loaddata would cut microseconds, skip hidden relations and send signals."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from django.apps import apps
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DEFAULT_DB_ALIAS, Error, connection, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import truncate_name
from django.db.migrations.executor import MigrationExecutor
from django.utils.duration import duration_microseconds

_BATCH = 1000  # rows
_DIGITS = 15  # of a decimal number in SQLite
_LAST_ID = {
    "postgresql": "SELECT pg_sequence_last_value(pg_get_serial_sequence(quote_ident(%s), %s))",
    "mysql": "SELECT auto_increment - 1 FROM information_schema.tables JOIN information_schema.columns "
    "USING (table_schema, table_name) WHERE table_schema = DATABASE() AND table_name = %s AND column_name = %s",
}


class Command(BaseCommand):
    help = "Fills the default database, a new SQLite file, with the rows of a PostgreSQL or MySQL database."
    requires_system_checks = []  # migrate runs them

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("alias", metavar="ALIAS", help="The old database's alias in DATABASES. It is only read.")

    def handle(self, *, alias: str, verbosity: int, **options: object) -> None:
        _check_databases(alias)
        old, file = connections[alias], connection.settings_dict["NAME"]
        with old.execute_wrapper(_refuse_query):
            call_command("migrate", run_syncdb=True, skip_checks=False, interactive=False, verbosity=0)
        old_tables, new_tables = (set(each.introspection.table_names()) for each in (old, connection))
        tables = _old_names(new_tables - {"django_migrations"}, old_tables, old.ops.max_name_length())
        left_out = old_tables - {*tables.values(), "django_migrations"}
        self._warnings = {f"Table {name} was not copied: no migration creates it." for name in left_out}
        step = "starting the transactions"
        try:
            with transaction.atomic(alias), connection.constraint_checks_disabled(), transaction.atomic():
                rows = 0
                for table, old_table in tables.items():
                    step = f"copying {table}"
                    rows += self._copy_rows(old, old_table, table)
                    _copy_sequence(old, old_table, table)
                step = "checking the foreign keys"
                connection.check_constraints()
        except (Error, OverflowError, TypeError) as error:
            raise CommandError(f"Failed while {step}: {error}\nCorrect this, delete {file}, and try again.") from error
        for warning in sorted(self._warnings):
            self.stderr.write(warning, self.style.WARNING)
        if verbosity:
            self.stdout.write(f"Copied {rows} rows of {len(tables)} tables to {file}.")

    def _copy_rows(self, old: BaseDatabaseWrapper, old_table: str, table: str) -> int:
        """Replace the rows that the migrations have created. Return the number of rows."""
        quote, count = connection.ops.quote_name, 0
        with old.cursor() as reader, connection.cursor() as writer:
            is_generated = dict(writer.execute("SELECT name, hidden FROM pragma_table_xinfo(%s)", [table]).fetchall())
            names = [each.name for each in old.introspection.get_table_description(reader, old_table)]
            for name in set(names) - set(is_generated):
                self._warnings.add(f"Column {table}.{name} was not copied: no migration creates it.")
            columns = [name for name in names if name in is_generated and not is_generated[name]]
            types = _field_types(table)
            writer.execute(f"DELETE FROM {quote(table)}")
            insert = f"INSERT INTO {quote(table)} ({', '.join(map(quote, columns))})"
            for batch in _read(old, old_table, columns):
                rows = [[_adapt(row[index], types.get(name)) for index, name in enumerate(columns)] for row in batch]
                writer.executemany(f"{insert} VALUES ({', '.join(['%s'] * len(columns))})", rows)
                count += len(rows)
                for index, name in enumerate(columns):
                    if any(_is_too_precise(row[index]) for row in batch):
                        self._warnings.add(f"Column {table}.{name} has numbers that were rounded to {_DIGITS} digits.")
        return count


def _check_databases(alias: str) -> None:
    if alias == DEFAULT_DB_ALIAS or set(connections) != {DEFAULT_DB_ALIAS, alias} or connection.vendor != "sqlite":
        raise CommandError(f'DATABASES needs exactly two entries: a new SQLite file as "default", and "{alias}".')
    if connection.introspection.table_names():
        raise CommandError(f"{connection.settings_dict['NAME']} already has tables. Delete it, or choose another file.")
    executor = MigrationExecutor(connections[alias])
    if plan := executor.migration_plan(executor.loader.graph.leaf_nodes()):
        raise CommandError(f'The old database lacks the migration {plan[0][0]}. Run "migrate" with the old settings.')


def _refuse_query(*arguments: Any) -> None:
    raise CommandError("A migration uses the old database. Set DATABASE_ROUTERS = [], or give it another alias.")


def _old_names(tables: set[str], old_tables: set[str], limit: int | None) -> dict[str, str]:
    """Return the old name of each table that has one. Only SQLite has no limit on name length."""
    found = {}
    for table in sorted(tables):
        # Django shortens the name of a model's table before it appends that of a many-to-many field.
        stems = [truncate_name(each, limit) + table[len(each) :] for each in sorted(tables) if table.startswith(each)]
        names = [table, *(truncate_name(each, limit) for each in stems), table[:limit]]  # PostgreSQL cuts a db_table
        names += [each.lower() for each in names]  # MySQL's lower_case_table_names
        if name := next((each for each in names if each in old_tables), None):
            found[table] = name
    return found


def _field_types(table: str) -> dict[str | None, str]:
    """Return the field type of each column. A foreign key has the type of its target."""
    types = {}
    for model in apps.get_models(include_auto_created=True):
        for field in model._meta.local_fields if model._meta.db_table == table else ():
            target: Any = field
            while target.is_relation and target.concrete:
                target = target.target_field
            types[field.column] = target.get_internal_type()
    return types


def _read(old: BaseDatabaseWrapper, table: str, columns: list[str]) -> Iterator[list[tuple[Any, ...]]]:
    with old.chunked_cursor() as cursor:
        cursor.execute(f"SELECT {', '.join(map(old.ops.quote_name, columns))} FROM {old.ops.quote_name(table)}")
        while batch := cursor.fetchmany(_BATCH):
            yield batch


def _adapt(value: Any, field_type: str | None) -> Any:
    """Return the value as Django stores it in SQLite, where lookups compare that text."""
    match value:
        case str() if field_type == "JSONField":
            return json.dumps(json.loads(value))
        case str() | UUID() if field_type == "UUIDField":
            return UUID(str(value)).hex
        case list() | dict():
            return json.dumps(value, default=str)
        case datetime():
            return connection.ops.adapt_datetimefield_value(value)
        case timedelta():
            return duration_microseconds(value)
        case date() | time() | Decimal() | UUID():
            return str(value)
    return value


def _is_too_precise(value: object) -> bool:
    return isinstance(value, Decimal) and any(value.as_tuple().digits[_DIGITS:])


def _copy_sequence(old: BaseDatabaseWrapper, old_table: str, table: str) -> None:
    """Keep new rows from getting the ids of deleted ones."""
    with old.cursor() as reader, connection.cursor() as writer:
        column = old.introspection.get_primary_key_column(reader, old_table)
        if column is None or old.vendor not in _LAST_ID:
            return
        if old.vendor == "mysql":
            reader.execute("/*!80003 SET information_schema_stats_expiry = 0 */")  # the default is one day
        reader.execute(_LAST_ID[old.vendor], [old_table, column])
        if last := int(reader.fetchone()[0] or 0):
            writer.execute("UPDATE sqlite_sequence SET seq = max(seq, %s) WHERE name = %s", [last, table])
            if not writer.rowcount:
                writer.execute("INSERT INTO sqlite_sequence VALUES (%s, %s)", [table, last])
