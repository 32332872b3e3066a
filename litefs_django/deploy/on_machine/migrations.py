"""The migrations between two releases, and whether the older one can run again after them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any

from django.db import connections, router
from django.db.migrations import Migration, operations
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.models import NOT_PROVIDED, Field

# Operations after which older code still reads and writes its tables.
_ADDITIONS = (
    operations.AddIndex,
    operations.AlterModelManagers,
    operations.AlterModelOptions,
    operations.AlterModelTableComment,
    operations.CreateModel,
    operations.RemoveIndex,
    operations.RenameIndex,
)


def known_migrations() -> list[str]:
    """Return the names of this release's migrations, and of those that they replace."""
    found = MigrationLoader(None).disk_migrations
    keys = {*found, *(key for migration in found.values() for key in migration.replaces)}
    return sorted(f"{app}.{name}" for app, name in keys)


def pending_migrations(alias: str) -> list[Migration]:
    executor = MigrationExecutor(connections[alias])
    return [migration for migration, _ in executor.migration_plan(executor.loader.graph.leaf_nodes())]


def has_unknown_migrations(alias: str) -> bool:
    """Return True if the database has migrations of this release's apps that the release lacks."""
    loader, known = MigrationLoader(connections[alias]), set(known_migrations())
    return any(app in loader.migrated_apps and f"{app}.{name}" not in known for app, name in loader.applied_migrations)


def later_migrations(alias: str, known: Collection[str]) -> list[Migration]:
    """Return the applied migrations that an older release does not know, the last one first.

    The tables of the uploads stay. Older code does not notice them, and the keeper imports no upload twice.
    """
    executor = MigrationExecutor(connections[alias])
    plan = executor.migration_plan(executor.loader.graph.leaf_nodes(), clean_start=True)
    return [
        migration
        for migration, _ in reversed(plan)
        if (migration.app_label, migration.name) in executor.loader.applied_migrations
        if not all(
            f"{app}.{name}" in known for app, name in migration.replaces or [(migration.app_label, migration.name)]
        )
        if str(migration) not in (*known, "litefs_files.0001_initial")
    ]


def unapply(alias: str, migrations: Iterable[Migration]) -> None:
    executor = MigrationExecutor(connections[alias])
    nodes = executor.loader.graph.nodes
    executor.migrate([], [(nodes[each.app_label, each.name], True) for each in migrations])


def obstacles(migrations: Iterable[Migration], known: Collection[str] = ()) -> list[str]:
    """Return the reasons why these migrations cannot be unapplied for a release with the `known` ones."""
    found = []
    for migration in migrations:
        if any(f"{app}.{name}" in known for app, name in migration.replaces):
            found.append(f"{migration} is squashed, and contains migrations of both releases")
        for operation in _database_operations(migration.operations):
            if isinstance(operation, operations.RemoveField | operations.DeleteModel):
                found.append(f"{migration} deletes data ({operation.describe()})")
            elif not operation.reversible:
                found.append(f"{migration} is not reversible ({operation.describe()})")
    return found


def are_additions(migrations: Iterable[Migration]) -> bool:
    """Return True if older code works without unapplying these migrations."""
    return all(
        _is_addition(each, migration) for migration in migrations for each in _database_operations(migration.operations)
    )


def may_change_rows(alias: str, migrations: Iterable[Migration]) -> bool:
    """Return True if the routers let these migrations run their own code on this database."""
    return any(
        isinstance(each, operations.RunPython | operations.RunSQL)
        and router.allow_migrate(alias, migration.app_label, **each.hints)
        for migration in migrations
        for each in _database_operations(migration.operations)
    )


def _is_addition(operation: Operation, migration: Migration) -> bool:
    if isinstance(operation, operations.AlterField):
        try:
            state = MigrationLoader(None).project_state((migration.app_label, migration.name), at_end=False)
        except LookupError:  # a squashed migration replaces it
            return False
        model = state.models.get((migration.app_label, operation.model_name_lower))
        before = model.fields.get(operation.name) if model else None
        return before is not None and _column(before) == _column(operation.field)
    if isinstance(operation, operations.AddField):
        field = operation.field
        return field.null or bool(field.many_to_many) or field.db_default is not NOT_PROVIDED
    return isinstance(operation, _ADDITIONS)


def _column(field: Field[Any, Any]) -> object:
    """Return what matters about a field for code that uses its column. SQLite ignores max_length."""
    _, path, arguments, options = field.deconstruct()
    ignored = {*field.non_db_attrs, "default", "max_length", "db_index", "upload_to"} - {"db_column"}
    return path, arguments, {name: value for name, value in options.items() if name not in ignored}


def _database_operations(listed: Iterable[Operation]) -> Iterator[Operation]:
    for operation in listed:
        if isinstance(operation, operations.SeparateDatabaseAndState):
            yield from _database_operations(operation.database_operations)
        else:
            yield operation
