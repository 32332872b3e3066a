"""The tables that both databases have, and the objects that only one of them has."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from django.apps import apps
from django.db import connection
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import strip_quotes, truncate_name
from django.db.models import Field, Model

BATCH = 100  # rows in memory at a time

# The kind and the name of objects that Django's introspection does not list.
_OTHER_OBJECTS = {
    "postgresql": """
        SELECT kind, name FROM (
            SELECT CASE relkind WHEN 'S' THEN 'Sequence' WHEN 'v' THEN 'View' ELSE 'Table' END,
                oid::regclass::text, oid, relnamespace
            FROM pg_class WHERE relkind = 'S' OR relkind IN ('f', 'm', 'p', 'r', 'v') AND NOT pg_table_is_visible(oid)
            UNION SELECT 'Function', proname::text, oid, pronamespace FROM pg_proc
            UNION SELECT 'Trigger', tgname::text, t.oid, relnamespace
            FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid WHERE NOT tgisinternal
        ) AS objects (kind, name, id, namespace)
        WHERE namespace::regnamespace::text !~ '^(pg_|information_schema$)'
            AND id NOT IN (SELECT objid FROM pg_depend WHERE deptype = 'e')  -- part of an extension
            AND name IS DISTINCT FROM 'django_migrations_id_seq'
    """,
    "mysql": """
        SELECT 'Trigger', trigger_name FROM information_schema.triggers WHERE trigger_schema = DATABASE()
        UNION ALL SELECT 'Function', routine_name FROM information_schema.routines WHERE routine_schema = DATABASE()
        UNION ALL SELECT 'Event', event_name FROM information_schema.events WHERE event_schema = DATABASE()
        UNION ALL SELECT 'Sequence', table_name FROM information_schema.tables
        WHERE table_schema = DATABASE() AND table_type = 'SEQUENCE'
    """,
}


@dataclass(frozen=True, slots=True)
class Table:
    """A table of both databases. Columns have their names in SQLite."""

    name: str
    old_name: str
    old_columns: dict[str, str]  # the old name of each column that both have
    generated: set[str]
    key: list[str]
    model: type[Model] | None
    fields: dict[str, Field[Any, Any]]  # by column
    left_out: list[str]


class ChangedValueError(Exception):
    """A value that SQLite would not return as the old database does.

    `old` and `new` may be exceptions. `new` is ... if SQLite has not got the value.
    """

    def __init__(self, table: Table, key: object, column: str, old: object, new: object, fix: str) -> None:
        owner = table.model._meta.label if table.model else f"Table {table.name}"
        place = f"field {table.fields[column].name}" if column in table.fields else f"column {column}"
        in_sqlite = "" if new is ... else f"  SQLite: {_show(new)}\n"
        super().__init__(
            f"{owner}, {'primary key' if table.key else 'row'} {_show(key)}, {place}:\n"
            f"  old database: {_show(old)}\n{in_sqlite}{fix}"
        )


def _show(value: object) -> str:
    text = f"an error ({type(value).__name__}: {value})" if isinstance(value, Exception) else repr(value)
    return text if len(text) <= 300 else f"{text[:200]} ... {text[-100:]}"


def find_tables(old: BaseDatabaseWrapper) -> list[Table]:
    new_names = [each for each in connection.introspection.table_names() if each != "django_migrations"]
    names = _old_names(new_names, old.introspection.table_names(include_views=True), old)
    models = _models()
    tables = []
    for name, old_name in names.items():
        with old.cursor() as reader, connection.cursor() as cursor:
            old_list = [each.name for each in old.introspection.get_table_description(reader, old_name)]
            info = cursor.execute("SELECT name, hidden, pk FROM pragma_table_xinfo(%s)", [name]).fetchall()
        columns = _old_names([column for column, _, _ in info], old_list, old)
        generated = {column for column, hidden, _ in info if hidden}
        key = [column for column, _, position in sorted(info, key=lambda each: each[2]) if position]
        left_out = [
            f"Column {name}.{each} was not copied: no migration creates it."
            for each in set(old_list) - set(columns.values())
        ]
        left_out += [
            f"Column {name}.{column} was not copied: the old database lacks it."
            for column, hidden, _ in info
            if column not in columns and not hidden
        ]
        model = models.get(name)
        fields = {strip_quotes(str(each.column)): each for each in model._meta.local_fields} if model else {}
        fields = {column: field for column, field in fields.items() if column in columns}
        # An unmanaged model can declare a primary key that its table lacks.
        if model and not all(each in fields.values() for each in model._meta.pk_fields):
            model = None
            fields = {}
        tables.append(Table(name, old_name, columns, generated, key, model, fields, left_out))
    return tables


def describe_left_out(old: BaseDatabaseWrapper, tables: list[Table], sequences: set[str | None]) -> Iterator[str]:
    """Yield a sentence for each object that was not copied. `sequences` are those that were."""
    models = _models()
    copied = {"django_migrations", *(table.old_name for table in tables)}
    with old.cursor() as reader, connection.cursor() as cursor:
        kinds = {"t": "Table", "v": "View"}  # a partition is copied with its table
        listed = old.introspection.get_table_list(reader)
        objects = {(kinds[each.type], each.name) for each in listed if each.type in kinds and each.name not in copied}
        if old.vendor in _OTHER_OBJECTS:
            reader.execute(_OTHER_OBJECTS[old.vendor])
            objects |= {(kind, name) for kind, name in reader.fetchall() if kind != "Sequence" or name not in sequences}
        created = set(cursor.execute("SELECT type, name FROM sqlite_master").fetchall())
    for kind, name in objects:
        if (kind.lower(), name) not in created:
            model = f" (model {models[name]._meta.label})" if name in models else ""
            reason = "only an AutoField keeps its sequence" if kind == "Sequence" else "no migration creates it"
            yield f"{kind} {name}{model} was not copied: {reason}."
    for name in models.keys() - {table.name for table in tables}:
        if ("table", name) in created:
            yield f"Table {name} (model {models[name]._meta.label}) was not copied: the old database lacks it."
    for table in tables:
        yield from table.left_out


def _models() -> dict[str, type[Model]]:
    """Return the model of each table. A managed one takes precedence."""
    models = [each for each in apps.get_models(include_auto_created=True) if not each._meta.proxy]
    return {strip_quotes(each._meta.db_table): each for each in sorted(models, key=lambda each: each._meta.managed)}


def _old_names(names: list[str], old_names: list[str], old: BaseDatabaseWrapper) -> dict[str, str]:
    """Return the old name of each table or column that has one. Only SQLite has no limit on name length."""
    found = {}
    limit = old.ops.max_name_length()
    # MySQL ignores the case of columns, and with lower_case_table_names that of tables. It keeps double quotes.
    known = {strip_quotes(each).lower(): each for each in old_names} | {each: each for each in old_names}
    for name in names:
        # Django shortens the name of a model's table before it appends that of a many-to-many field.
        stems = [truncate_name(each, limit) + name[len(each) :] for each in sorted(names) if name.startswith(each)]
        # PostgreSQL cuts a db_table or a column, by bytes.
        variants = [
            name,
            *(truncate_name(each, limit) for each in stems),
            name.encode()[:limit].decode(errors="ignore"),
        ]
        if variant := next((each for each in [*variants, *map(str.lower, variants)] if each in known), None):
            found[name] = known[variant]
    return found
