"""The tables that both databases have, and the objects that only one of them has."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

from django.apps import apps
from django.db import connection
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import strip_quotes, truncate_name
from django.db.models import Field, Model

BATCH = 100  # rows in memory at a time
CHANGE = "Change this value in the old database, or the type of its column."

_NOT_STORED = object()
# An error shows so many characters of the beginning and of the end of a long value.
_HEAD = 200
_TAIL = 100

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
    generated: set[str]  # the columns that SQLite computes
    key: list[str]  # the columns of the primary key
    model: type[Model] | None
    fields: dict[str, Field[Any, Any]]  # by column
    left_out: list[str]  # a sentence for each column that only one database has


class ChangedValueError(Exception):
    """A value that SQLite would not return as the old database does.

    `old` and `new` may be exceptions. Without `new`, the value has not reached SQLite.
    """

    def __init__(
        self, table: Table, key: object, column: str, *, old: object, new: object = _NOT_STORED, fix: str = CHANGE
    ) -> None:
        owner = table.model._meta.label if table.model else f"Table {table.name}"
        place = f"field {table.fields[column].name}" if column in table.fields else f"column {column}"
        in_sqlite = "" if new is _NOT_STORED else f"  SQLite: {_show(new)}\n"
        super().__init__(
            f"{owner}, {'primary key' if table.key else 'row'} {_show(key)}, {place}:\n"
            f"  old database: {_show(old)}\n{in_sqlite}{fix}"
        )


def _show(value: object) -> str:
    text = f"an error ({type(value).__name__}: {value})" if isinstance(value, Exception) else repr(value)
    return text if len(text) <= _HEAD + _TAIL else f"{text[:_HEAD]} ... {text[-_TAIL:]}"


def find_tables(old: BaseDatabaseWrapper) -> list[Table]:
    """Return the tables that the migrations have created in SQLite, and that the old database has, too."""
    new_names = [name for name in connection.introspection.table_names() if name != "django_migrations"]
    names = _old_names(new_names, old.introspection.table_names(include_views=True), old)
    models = _models()
    return [_inspect_table(old, name, old_name, models.get(name)) for name, old_name in names.items()]


def _inspect_table(old: BaseDatabaseWrapper, name: str, old_name: str, model: type[Model] | None) -> Table:
    with old.cursor() as reader, connection.cursor() as cursor:
        in_old = [column.name for column in old.introspection.get_table_description(reader, old_name)]
        info = cursor.execute("SELECT name, hidden, pk FROM pragma_table_xinfo(%s)", [name]).fetchall()
    in_new = [column for column, _, _ in info]
    generated = {column for column, is_hidden, _ in info if is_hidden}
    key = [column for column, _, position in sorted(info, key=itemgetter(2)) if position]
    columns = _old_names(in_new, in_old, old)
    reasons = [(column, "no migration creates it") for column in set(in_old) - set(columns.values())]
    reasons += [(column, "the old database lacks it") for column in set(in_new) - columns.keys() - generated]
    left_out = [f"Column {name}.{column} was not copied: {reason}." for column, reason in reasons]
    fields = {strip_quotes(str(field.column)): field for field in model._meta.local_fields} if model else {}
    fields = {column: field for column, field in fields.items() if column in columns}
    # An unmanaged model can declare a primary key that its table lacks.
    if model and not all(field in fields.values() for field in model._meta.pk_fields):
        model = None
        fields = {}
    return Table(name, old_name, columns, generated, key, model, fields, left_out)


def describe_left_out(old: BaseDatabaseWrapper, tables: list[Table], sequences: set[str]) -> Iterator[str]:
    """Yield a sentence for each object that was not copied. `sequences` are those that were."""
    models = _models()
    copied = {"django_migrations", *(table.old_name for table in tables)}
    with old.cursor() as reader, connection.cursor() as cursor:
        kinds = {"t": "Table", "v": "View"}  # a partition is copied with its table
        listed = old.introspection.get_table_list(reader)
        objects = {(kinds[info.type], info.name) for info in listed if info.type in kinds and info.name not in copied}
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
    models = [model for model in apps.get_models(include_auto_created=True) if not model._meta.proxy]
    models.sort(key=lambda model: model._meta.managed)
    return {strip_quotes(model._meta.db_table): model for model in models}


def _old_names(names: list[str], old_names: list[str], old: BaseDatabaseWrapper) -> dict[str, str]:
    """Return the old name of each table or column that has one. Only SQLite has no limit on name length."""
    found = {}
    limit = old.ops.max_name_length()
    # MySQL ignores the case of columns, and with lower_case_table_names that of tables. It keeps double quotes.
    known = {strip_quotes(name).lower(): name for name in old_names} | {name: name for name in old_names}
    for name in names:
        # Django shortens the name of a model's table before it appends that of a many-to-many field.
        joined = [truncate_name(stem, limit) + name[len(stem) :] for stem in sorted(names) if name.startswith(stem)]
        # PostgreSQL cuts a db_table or a column, by bytes.
        cut = name.encode()[:limit].decode(errors="ignore")
        variants = [name, *(truncate_name(variant, limit) for variant in joined), cut]
        for variant in [*variants, *map(str.lower, variants)]:
            if variant in known:
                found[name] = known[variant]
                break
    return found
