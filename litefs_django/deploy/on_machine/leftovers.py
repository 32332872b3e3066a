"""Finds what a migration that this release lacks has left in a database (../DESIGN.md, "Migrations that stay")."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from django.db.migrations import AddField, AddIndex, Migration, RemoveField
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder

from litefs_django.db.migrating import progress
from litefs_django.db.migrating.steps import database_operations

_COLUMNS = "SELECT t.name, c.name FROM sqlite_master t, pragma_table_info(t.name) c WHERE t.type = 'table' AND rootpage"


class _Field(NamedTuple):
    app: str
    model: str
    column: str


class Leftovers:
    """The database as it is now. `known` are the names of this release's migrations.

    `unknown` has the applied or begun migrations of this release's apps that the release lacks.
    """

    def __init__(self, connection: Any, known: Collection[str]) -> None:
        self._loader = loader = MigrationLoader(connection)
        self._begun = [name for name, each in progress.unfinished(connection).items() if each.touched]
        rows = MigrationRecorder(connection).applied_migrations()
        self._ids = {f"{app}.{name}": row.pk for (app, name), row in rows.items() if "." not in app}
        self._known = known
        lacking = {*self._ids, *self._begun}.difference(known)
        self.unknown = sorted(name for name in lacking if name.partition(".")[0] in loader.migrated_apps)
        with connection.cursor() as cursor:
            self._present = set(cursor.execute(_COLUMNS).fetchall() if self.unknown else ())
        self._tables = self._find_columns() if self.unknown else {}

    def _find_columns(self) -> dict[_Field, str]:
        """Return each column that the release's models have never had, with its table."""
        graph = self._loader.graph
        applied = [key for key in graph.nodes if key in self._loader.applied_migrations]
        own = {field for key in applied for field in _forgotten_fields(graph.nodes[key])}
        own.update(_added_fields(each for each in graph.nodes.values() if str(each) in self._begun))
        models = graph.make_state(applied, real_apps=self._loader.unmigrated_apps).apps.get_models()
        return {it: model._meta.db_table for model in models for it in self._extra_fields(model._meta) if it not in own}

    def _extra_fields(self, meta: Any) -> list[_Field]:
        if not meta.managed or meta.proxy or meta.app_label not in self._loader.migrated_apps:
            return []
        columns = {column for table, column in self._present if table == meta.db_table}
        columns -= {each.column for each in meta.local_fields}
        return [_Field(meta.app_label, meta.model_name, column) for column in columns]

    def newer_than_release(self) -> list[str]:
        """Return the `unknown` migrations that were applied after the last known one of their app."""
        # Django records a squashed migration at the end of `migrate`, after the newer ones.
        squashed = {str(each) for each in self._loader.replacements.values()}
        last: dict[str, int] = {}
        for name, id in self._ids.items():
            if name in self._known and name not in squashed:
                app = name.partition(".")[0]
                last[app] = max(id, last.get(app, 0))
        return [it for it in self.unknown if it not in self._ids or self._ids[it] > last.get(it.partition(".")[0], 0)]

    def lost_columns(self, pending: Iterable[Migration], migrated: sqlite3.Connection) -> list[str]:
        """Return the columns of `unknown` that `pending` has dropped or overwritten in the `migrated` copy."""
        after, added = set(migrated.execute(_COLUMNS)), set(_added_fields(pending))
        tables = {table for table, _ in after}
        new = tables - {table for table, _ in self._present}  # a table may have been renamed
        return sorted(
            f"{table}.{field.column}"
            for field, table in self._tables.items()
            if field in added or not any((it, field.column) in after for it in {table} & tables or new)
        )

    def columns_in_apps_of(self, pending: Iterable[Migration]) -> list[str]:
        """Return the columns of `unknown` that `pending` may drop, if no migrated copy can show it."""
        apps = {each.app_label for each in pending}
        return [f"{table}.{field.column}" for field, table in self._tables.items() if field.app in apps]

    def endangered_by(self, unapplied: Sequence[Migration], older: Collection[str]) -> list[str]:
        """Return the migrations that this release lacks, and that may lose a dependency or a column in a rollback.

        `older` are those of the rollback's target. None of them depends on an `unapplied` one.
        """
        later = self._recorded_after(unapplied).difference(self._known, older)
        changed = {
            (migration.app_label, getattr(each, "model_name", getattr(each, "name", "")).lower())
            for migration in unapplied
            for each in database_operations(migration.operations)
            if not isinstance(each, AddIndex)
        }
        apps = {field.app for field in self._tables if (field.app, field.model) in changed}
        return sorted(later.union(name for name in self.unknown if name.partition(".")[0] in apps))

    def _recorded_after(self, migrations: Iterable[Migration]) -> set[str]:
        keys = [key for each in migrations for key in each.replaces or [(each.app_label, each.name)]]
        ids = [self._ids[name] for name in map(".".join, keys) if name in self._ids]
        return {name for name, id in self._ids.items() if ids and id > min(ids)}


def _added_fields(migrations: Iterable[Migration]) -> Iterator[_Field]:
    for migration in migrations:
        for each in database_operations(migration.operations):
            if isinstance(each, AddField) and not each.field.many_to_many:
                column = each.field.db_column or each.name + "_id" * each.field.is_relation
                yield _Field(migration.app_label, each.model_name_lower, column)


def _forgotten_fields(migration: Migration) -> Iterator[_Field]:
    """Yield the fields that a migration removes only from the models, so that a later one can drop their columns."""
    for operation in migration.operations:
        for each in getattr(operation, "state_operations", ()):
            if isinstance(each, RemoveField):
                yield from (_Field(migration.app_label, each.model_name_lower, each.name + end) for end in ("", "_id"))
