"""Finds what a migration that this release lacks has left in a database (../DESIGN.md, "Migrations that stay").

A rollback leaves additions applied, so a database can have columns that no model of this release knows. To change a
table, Django copies it with only the columns of its model. That would silently erase such a *leftover* column.
"""

import sqlite3
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from django.db.migrations import AddField, AddIndex, Migration, RemoveField
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder

from litefs_django.migrating import progress
from litefs_django.migrating.steps import database_operations

# Each table with each of its columns. A virtual table has no root page.
_COLUMNS = "SELECT t.name, c.name FROM sqlite_master t, pragma_table_info(t.name) c WHERE t.type = 'table' AND rootpage"


class _Field(NamedTuple):
    app: str
    model: str
    column: str


class Leftovers:
    """Compares a database, as it is now, with the `known` names of this release's migrations.

    `unknown` has the applied or begun migrations of this release's apps that the release lacks.
    """

    def __init__(self, connection: Any, known: Collection[str]) -> None:
        self._loader = MigrationLoader(connection)
        self._known = known
        self._begun = [name for name, record in progress.unfinished(connection).items() if record.touched]
        # The ids show the order in which the migrations were applied. Rows with a dot in `app` record only progress.
        rows = MigrationRecorder(connection).applied_migrations()
        self._row_ids = {f"{app}.{name}": row.pk for (app, name), row in rows.items() if "." not in app}
        lacking = {*self._row_ids, *self._begun}.difference(known)
        self.unknown = sorted(name for name in lacking if _app_of(name) in self._loader.migrated_apps)
        self._present_columns: set[tuple[str, str]] = set()
        self._leftover_fields: dict[_Field, str] = {}
        if self.unknown:
            with connection.cursor() as cursor:
                self._present_columns = set(cursor.execute(_COLUMNS).fetchall())
            self._leftover_fields = self._find_leftover_fields()

    def _find_leftover_fields(self) -> dict[_Field, str]:
        """Return each column that the release's models have never had, with its table."""
        graph = self._loader.graph
        applied = [key for key in graph.nodes if key in self._loader.applied_migrations]
        begun = [migration for migration in graph.nodes.values() if str(migration) in self._begun]
        # The models lack these columns, too, but the release's own migrations explain them.
        explained = set(_added_fields(begun))
        for key in applied:
            explained.update(_forgotten_fields(graph.nodes[key]))
        state = graph.make_state(applied, real_apps=self._loader.unmigrated_apps)
        tables = {}
        for model in state.apps.get_models():
            for field in self._extra_fields(model._meta):
                if field not in explained:
                    tables[field] = model._meta.db_table
        return tables

    def _extra_fields(self, meta: Any) -> list[_Field]:
        """Return the columns of a model's table for which the model has no field."""
        if not meta.managed or meta.proxy or meta.app_label not in self._loader.migrated_apps:
            return []
        columns = {column for table, column in self._present_columns if table == meta.db_table}
        columns -= {field.column for field in meta.local_fields}
        return [_Field(meta.app_label, meta.model_name, column) for column in columns]

    def newer_than_release(self) -> list[str]:
        """Return the `unknown` migrations that were applied after the last known one of their app."""
        # Django records a squashed migration at the end of `migrate`, after the newer ones.
        squashed = {str(migration) for migration in self._loader.replacements.values()}
        last_known_ids: dict[str, int] = {}
        for name, row_id in self._row_ids.items():
            if name in self._known and name not in squashed:
                app = _app_of(name)
                last_known_ids[app] = max(row_id, last_known_ids.get(app, 0))
        newer = []
        for name in self.unknown:
            is_unfinished = name not in self._row_ids
            if is_unfinished or self._row_ids[name] > last_known_ids.get(_app_of(name), 0):
                newer.append(name)
        return newer

    def lost_columns(self, pending: Iterable[Migration], migrated: sqlite3.Connection) -> list[str]:
        """Return the columns of `unknown` that `pending` has dropped or overwritten in the `migrated` copy."""
        added = set(_added_fields(pending))
        columns_after = set(migrated.execute(_COLUMNS))
        tables_after = {table for table, _ in columns_after}
        new_tables = tables_after - {table for table, _ in self._present_columns}
        lost = []
        for field, table in self._leftover_fields.items():
            # A table that is gone may have been renamed.
            candidates = {table} if table in tables_after else new_tables
            still_exists = any((candidate, field.column) in columns_after for candidate in candidates)
            if field in added or not still_exists:
                lost.append(f"{table}.{field.column}")
        return sorted(lost)

    def columns_in_apps_of(self, pending: Iterable[Migration]) -> list[str]:
        """Return the columns of `unknown` that `pending` may drop, if no migrated copy can show it."""
        apps = {migration.app_label for migration in pending}
        return [f"{table}.{field.column}" for field, table in self._leftover_fields.items() if field.app in apps]

    def endangered_by(self, unapplied: Sequence[Migration], older: Collection[str]) -> list[str]:
        """Return the migrations that this release lacks, and that may lose a dependency or a column in a rollback.

        `older` are those of the rollback's target. None of them depends on an `unapplied` one.
        """
        # The file of such a migration is missing, so it may depend on any that was recorded before it.
        may_lose_dependency = self._recorded_after(unapplied).difference(self._known, older)
        # Django copies a changed table with only the columns of its model.
        changed = set(_changed_models(unapplied))
        apps = {field.app for field in self._leftover_fields if (field.app, field.model) in changed}
        may_lose_column = {name for name in self.unknown if _app_of(name) in apps}
        return sorted(may_lose_dependency | may_lose_column)

    def _recorded_after(self, migrations: Iterable[Migration]) -> set[str]:
        """Return the names of the migrations that were applied after the first of these."""
        names: list[str] = []
        for migration in migrations:
            if migration.replaces:
                names.extend(f"{app}.{name}" for app, name in migration.replaces)
            else:
                names.append(f"{migration.app_label}.{migration.name}")
        row_ids = [self._row_ids[name] for name in names if name in self._row_ids]
        if not row_ids:
            return set()
        first_id = min(row_ids)
        return {name for name, row_id in self._row_ids.items() if row_id > first_id}


def _app_of(migration_name: str) -> str:
    return migration_name.partition(".")[0]


def _changed_models(migrations: Iterable[Migration]) -> Iterator[tuple[str, str]]:
    """Yield the app and the name of each model whose table changes by more than a new index."""
    for migration in migrations:
        for operation in database_operations(migration.operations):
            if isinstance(operation, AddIndex):
                continue
            # An operation on a whole model has that model in `name`.
            attribute = "model_name" if hasattr(operation, "model_name") else "name"
            yield migration.app_label, getattr(operation, attribute, "").lower()


def _added_fields(migrations: Iterable[Migration]) -> Iterator[_Field]:
    for migration in migrations:
        for operation in database_operations(migration.operations):
            if isinstance(operation, AddField) and not operation.field.many_to_many:
                field = operation.field
                default_column = f"{operation.name}_id" if field.is_relation else operation.name
                yield _Field(migration.app_label, operation.model_name_lower, field.db_column or default_column)


def _forgotten_fields(migration: Migration) -> Iterator[_Field]:
    """Yield the fields that a migration removes only from the models, so that a later one can drop their columns."""
    for operation in migration.operations:
        for change in getattr(operation, "state_operations", ()):
            if isinstance(change, RemoveField):
                # The operation does not show whether the field was a relation.
                yield _Field(migration.app_label, change.model_name_lower, change.name)
                yield _Field(migration.app_label, change.model_name_lower, f"{change.name}_id")
