"""The migrations between two releases, and whether the older one can run again after them.

An *addition* is a migration after which older code still reads and writes its tables. A rollback leaves the later
migrations applied if all are additions. Otherwise it unapplies all of them (unapplying.py).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.migrations import Migration, operations
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.models import NOT_PROVIDED, Field

from litefs_django.conf import site_conf
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine.leftovers import Leftovers
from litefs_django.migrating import progress
from litefs_django.migrating.steps import Steps, database_operations, has_own_code

_UPLOADS_MIGRATION = "litefs_files.0001_initial"

_DELETIONS = (operations.RemoveField, operations.DeleteModel)
_DELETING_SQL = re.compile(r"(?i)(DROP\s+TABLE|DELETE\s+FROM|ALTER\s+TABLE\s+\S+\s+DROP)\b")
# The operations that are additions with any arguments.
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
    on_disk = MigrationLoader(None).disk_migrations
    keys = set(on_disk)
    for migration in on_disk.values():
        keys.update(migration.replaces)
    return sorted(f"{app}.{name}" for app, name in keys)


def pending_migrations(alias: str) -> list[Migration]:
    """Return the migrations that `migrate` would apply to this database, in order."""
    executor = MigrationExecutor(connections[alias])
    return [migration for migration, _ in executor.migration_plan(executor.loader.graph.leaf_nodes())]


def has_unknown_migrations(alias: str) -> bool:
    """Return True if the database has migrations of this release's apps that the release lacks."""
    loader = MigrationLoader(connections[alias])
    known = set(known_migrations())
    return any(app in loader.migrated_apps and f"{app}.{name}" not in known for app, name in loader.applied_migrations)


def refuse_partly_unapplied() -> None:
    """Raise DeployError if this release would not start, because a rollback has stopped in one of its migrations."""
    for alias in site_conf.databases():
        if reason := progress.describe_partly_unapplied(connections[alias]):
            raise DeployError(reason)


class WayBack(MigrationExecutor):
    """Plans the rollback to an older release, which has the `known` migrations."""

    def __init__(self, connection: Any, progress_callback: Any = None, *, known: Collection[str]) -> None:
        super().__init__(connection, progress_callback)
        self._known = set(known)
        squashed = self.loader.replacements.values()
        to_split = {(migration.app_label, migration.name) for migration in squashed if self._can_split(migration)}
        if to_split:
            self.loader = _SplittingLoader(connection, to_split)

    def _can_split(self, squashed: Migration) -> bool:
        """Return True if it squashes migrations of both releases, and their files still allow unapplying only some."""
        are_known = [".".join(key) in self._known for key in squashed.replaces]
        is_mixed = any(are_known) and not all(are_known)
        has_files = all(tuple(key) in self.loader.disk_migrations for key in squashed.replaces)
        return is_mixed and has_files and str(squashed) not in self._known

    def migration_plan(self, targets: Any, clean_start: bool = False) -> list[tuple[Migration, bool]]:
        # Backwards, a migration sees only the models of those before it. A renamed model needs these two apps.
        first = [key for key in targets if key[0] in ("auth", "contenttypes")]
        others = [key for key in targets if key not in first]
        return super().migration_plan(first + others, clean_start)

    def later(self) -> list[Migration]:
        """Return the applied migrations that the older release does not know, the last one first.

        The tables of the uploads stay. Older code does not notice them, and a deploy imports no upload twice.
        """
        full_plan = self.migration_plan(self.loader.graph.leaf_nodes(), clean_start=True)
        later = []
        for migration, _ in reversed(full_plan):
            is_applied = (migration.app_label, migration.name) in self.loader.applied_migrations
            if is_applied and not self._is_known(migration) and str(migration) != _UPLOADS_MIGRATION:
                later.append(migration)
        return later

    def _is_known(self, migration: Migration) -> bool:
        """Return True if the older release has this migration, or all that it replaces."""
        if str(migration) in self._known:
            return True
        return bool(migration.replaces) and all(".".join(key) in self._known for key in migration.replaces)

    def unfinished_obstacles(self, *, unapplies_others: bool) -> Iterator[str]:
        """Yield a reason for each partly applied migration with which the older release cannot run.

        Unapplying others could remove its changes, which its record would still list.
        """
        migrations = {str(migration): migration for migration in self.loader.disk_migrations.values()}
        for name, record in progress.unfinished(self.connection).items():
            if record.is_backwards or not record.touched:
                continue
            if not unapplies_others and name in migrations:
                migration = migrations[name]
                applied = database_operations(migration.operations[: record.touched])
                is_harmless = name in self._known or all(_is_addition(operation, migration) for operation in applied)
                if is_harmless and Steps(migration, self.connection).is_described_by(record):
                    continue
            yield (
                f"{record.describe(name)}. Correct the cause, and deploy again to finish it. Or "
                f"{progress.how_to_give_up(self.connection.alias, name)}"
            )


class _SplittingLoader(MigrationLoader):
    """Loads these squashed migrations as empty ones, which follow those that they replace."""

    def __init__(self, connection: Any, keys: Collection[tuple[str, str]]) -> None:
        self._keys = keys
        super().__init__(connection)

    def load_disk(self) -> None:
        super().load_disk()
        for key in self._keys:
            squashed = self.disk_migrations[key]
            squashed.dependencies = squashed.replaces
            squashed.replaces = []
            squashed.operations = []


def plan_way_back(known: Collection[str]) -> dict[str, list[str] | bool]:
    """Return what a rollback to a release with the `known` migrations needs.

    - `names`: the migrations to unapply
    - `kept`: those that stay applied, although that release lacks them
    - `obstacles`: the reasons why unapplying is impossible
    - `endangered`: applied migrations that this release lacks, and that unapplying `names` may damage
    - `own_code`: those of `names` that run the site's own code or SQL
    - `warnings`: sentences for the person who confirms
    """
    ways = [WayBack(connections[alias], known=known) for alias in site_conf.databases()]
    later = {way: way.later() for way in ways}
    needed = _to_unapply(later)
    unfinished: list[str] = []
    endangered: set[str] = set()
    kept: set[str] = set()
    for way, migrations in later.items():
        is_changed = bool(needed and migrations)
        unfinished += way.unfinished_obstacles(unapplies_others=is_changed)
        if is_changed:
            leftovers = Leftovers(way.connection, known_migrations())
            endangered.update(leftovers.endangered_by(migrations, known))
        else:
            kept.update(str(migration) for migration in migrations)
    return {
        "names": [str(migration) for migration in needed],
        "kept": sorted(kept),
        "endangered": sorted(endangered),
        "obstacles": [*obstacles(needed, known), *unfinished],
        "own_code": [str(migration) for migration in needed if any(map(has_own_code, migration.operations))],
        "warnings": list(_noop_warnings(needed)),
    }


def _to_unapply(later: dict[WayBack, list[Migration]]) -> list[Migration]:
    """Return each of these migrations once, or none if all can stay."""
    by_name = {}
    has_begun = False
    for way, migrations in later.items():
        for migration in migrations:
            by_name[str(migration)] = migration
        if any(record.is_backwards for record in progress.unfinished(way.connection).values()):
            has_begun = True
    # Additions stay, unless a rollback has begun to unapply them.
    if are_additions(by_name.values()) and not has_begun:
        return []
    return list(by_name.values())


def _noop_warnings(migrations: Iterable[Migration]) -> Iterator[str]:
    for migration in migrations:
        if any(_has_noop_reverse(operation) for operation in database_operations(migration.operations)):
            yield (
                f"{migration} has an operation whose reverse is noop. The changes of that operation stay, and the next "
                "deploy runs it again."
            )


def _has_noop_reverse(operation: Operation) -> bool:
    if isinstance(operation, operations.RunPython):
        return operation.reverse_code is operation.noop and operation.code is not operation.noop
    if isinstance(operation, operations.RunSQL):
        return operation.reversible and bool(operation.sql) and not operation.reverse_sql
    return False


def obstacles(migrations: Iterable[Migration], known: Collection[str] = ()) -> list[str]:
    """Return the reasons why these migrations cannot be unapplied for a release with the `known` ones."""
    found = []
    for migration in migrations:
        if any(f"{app}.{name}" in known for app, name in migration.replaces):
            found.append(f"{migration} is squashed, and contains migrations of both releases")
        for operation in database_operations(migration.operations):
            if isinstance(operation, _DELETIONS):
                found.append(f"{migration} deletes data ({operation.describe()})")
            elif not operation.reversible:
                found.append(f"{migration} is not reversible ({operation.describe()})")
    return found


def deletes_data(migration: Migration, applied: Collection[tuple[str, str]]) -> bool:
    """Return True if the migration drops a table, a column or rows. An app without `applied` ones has no data."""
    if all(app != migration.app_label for app, _ in applied):
        return False
    return any(map(_is_deletion, database_operations(migration.operations)))


def _is_deletion(operation: Operation) -> bool:
    if not isinstance(operation, operations.RunSQL):
        return isinstance(operation, _DELETIONS)
    entries = operation.sql if isinstance(operation.sql, list | tuple) else [operation.sql]
    scripts = [entry[0] if isinstance(entry, list | tuple) else entry for entry in entries]  # without the parameters
    split = connections[DEFAULT_DB_ALIAS].ops.prepare_sql_script
    return any(_DELETING_SQL.match(statement) for script in scripts for statement in split(str(script)))


def run_own_code(migrations: Iterable[Migration]) -> bool:
    """Return True if these migrations have an operation whose effect only a run can show, such as RunPython."""
    return any(has_own_code(operation) for migration in migrations for operation in migration.operations)


def are_additions(migrations: Iterable[Migration]) -> bool:
    """Return True if older code works without unapplying these migrations."""
    for migration in migrations:
        for operation in database_operations(migration.operations):
            if not _is_addition(operation, migration):
                return False
    return True


def may_change_rows(alias: str, migrations: Iterable[Migration]) -> bool:
    """Return True if the routers let these migrations run their own code on this database."""
    for migration in migrations:
        for operation in database_operations(migration.operations):
            if not isinstance(operation, operations.RunPython | operations.RunSQL):
                continue
            if router.allow_migrate(alias, migration.app_label, **operation.hints):
                return True
    return False


def _is_addition(operation: Operation, migration: Migration) -> bool:
    if isinstance(operation, operations.AlterField):
        return _keeps_column(operation, migration)
    if isinstance(operation, operations.AddField):
        # Older code inserts rows without a value for this field.
        field = operation.field
        return field.null or bool(field.many_to_many) or field.db_default is not NOT_PROVIDED
    return isinstance(operation, _ADDITIONS)


def _keeps_column(operation: operations.AlterField, migration: Migration) -> bool:
    """Return True if the field's column is known to be the same as before the migration."""
    try:
        state = MigrationLoader(None).project_state((migration.app_label, migration.name), at_end=False)
    except LookupError:
        # A squashed migration replaces this one.
        return False
    model = state.models.get((migration.app_label, operation.model_name_lower))
    if model is None or operation.name not in model.fields:
        return False
    return _column(model.fields[operation.name]) == _column(operation.field)


def _column(field: Field[Any, Any]) -> object:
    """Return what matters about a field for code that uses its column. SQLite ignores max_length."""
    _, path, arguments, options = field.deconstruct()
    ignored = {*field.non_db_attrs, "default", "max_length", "db_index", "upload_to"} - {"db_column"}
    return path, arguments, {name: value for name, value in options.items() if name not in ignored}
