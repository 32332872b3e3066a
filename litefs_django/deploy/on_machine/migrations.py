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

from litefs_django import conf
from litefs_django.db.migrating import progress
from litefs_django.db.migrating.steps import Steps, database_operations, has_own_code
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine.leftovers import Leftovers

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


def refuse_partly_unapplied() -> None:
    """Raise DeployError if this release would not start, because a rollback has stopped in one of its migrations."""
    for alias in conf.databases():
        if reason := progress.describe_partly_unapplied(connections[alias]):
            raise DeployError(reason)


class WayBack(MigrationExecutor):
    """Plans the rollback to an older release, which has the `known` migrations."""

    def __init__(self, connection: Any, progress_callback: Any = None, *, known: Collection[str]) -> None:
        super().__init__(connection, progress_callback)
        self._known = set(known)
        squashed = self.loader.replacements.values()
        if mixed := [each for each in squashed if self._can_split(each)]:
            self.loader = _SplittingLoader(connection, {(each.app_label, each.name) for each in mixed})

    def _can_split(self, squashed: Migration) -> bool:
        """Return True if it replaces migrations of both releases, and their files are still there."""
        is_mixed = len({".".join(key) in self._known for key in squashed.replaces}) == 2
        has_files = all(tuple(key) in self.loader.disk_migrations for key in squashed.replaces)
        return is_mixed and has_files and str(squashed) not in self._known

    def migration_plan(self, targets: Any, clean_start: bool = False) -> list[tuple[Migration, bool]]:
        # Backwards, a migration sees only the models of those before it. A renamed model needs these two apps.
        first = sorted(targets, key=lambda key: key[0] not in ("auth", "contenttypes"))
        return super().migration_plan(first, clean_start)

    def later(self) -> list[Migration]:
        """Return the applied migrations that the older release does not know, the last one first.

        The tables of the uploads stay. Older code does not notice them, and a deploy imports no upload twice.
        """
        return [
            migration
            for migration, _ in reversed(self.migration_plan(self.loader.graph.leaf_nodes(), clean_start=True))
            if (migration.app_label, migration.name) in self.loader.applied_migrations
            if not (migration.replaces and all(".".join(key) in self._known for key in migration.replaces))
            if str(migration) not in self._known and str(migration) != "litefs_files.0001_initial"
        ]

    def unfinished_obstacles(self, *, unapplies_others: bool) -> Iterator[str]:
        """Yield a reason for each partly applied migration with which the older release cannot run.

        Unapplying others could remove its changes, which its record would still list.
        """
        migrations = {str(each): each for each in self.loader.disk_migrations.values()}
        for name, found in progress.unfinished(self.connection).items():
            if found.is_backwards or not found.touched:
                continue
            if not unapplies_others and (migration := migrations.get(name)):
                applied = database_operations(migration.operations[: found.touched])
                is_harmless = name in self._known or all(_is_addition(each, migration) for each in applied)
                if is_harmless and Steps(migration, self.connection).is_described_by(found):
                    continue
            yield (
                f"{found.describe(name)}. Correct the cause, and deploy again to finish it. Or "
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
            each = self.disk_migrations[key]
            each.dependencies, each.replaces, each.operations = each.replaces, [], []


def plan_way_back(known: Collection[str]) -> dict[str, list[str] | bool]:
    """Return what a rollback to a release with the `known` migrations needs.

    - `names`: the migrations to unapply
    - `kept`: those that stay applied, although that release lacks them
    - `obstacles`: the reasons why unapplying is impossible
    - `endangered`: applied migrations that this release lacks, and that unapplying `names` may damage
    - `own_code`: those of `names` that run the site's own code or SQL
    - `warnings`: sentences for the person who confirms
    - `keeps_ids`: True, because a table that this release drops continues with its ids if it is created again
    """
    ways = [WayBack(connections[alias], known=known) for alias in conf.databases()]
    later = {way: way.later() for way in ways}
    needed = _to_unapply(later)
    unfinished: list[str] = []
    endangered: set[str] = set()
    for way, own in later.items():
        is_changed = bool(needed and own)
        unfinished += way.unfinished_obstacles(unapplies_others=is_changed)
        if is_changed:
            endangered.update(Leftovers(way.connection, known_migrations()).endangered_by(own, known))
    return {
        "names": list(map(str, needed)),
        "kept": [] if needed else sorted({str(each) for own in later.values() for each in own}),
        "keeps_ids": True,
        "endangered": sorted(endangered),
        "obstacles": [*obstacles(needed, known), *unfinished],
        "own_code": [str(each) for each in needed if any(map(has_own_code, each.operations))],
        "warnings": [
            f"{each} has an operation whose reverse is noop. The changes of that operation stay, and the next deploy "
            "runs it again."
            for each in needed
            if any(map(_has_no_reverse, database_operations(each.operations)))
        ],
    }


def _to_unapply(later: dict[WayBack, list[Migration]]) -> list[Migration]:
    """Additions stay, unless a rollback has begun to unapply them."""
    is_begun = any(each.is_backwards for way in later for each in progress.unfinished(way.connection).values())
    every = list({str(each): each for found in later.values() for each in found}.values())
    return [] if are_additions(every) and not is_begun else every


def _has_no_reverse(operation: Operation) -> bool:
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
            if isinstance(operation, operations.RemoveField | operations.DeleteModel):
                found.append(f"{migration} deletes data ({operation.describe()})")
            elif not operation.reversible:
                found.append(f"{migration} is not reversible ({operation.describe()})")
    return found


def are_additions(migrations: Iterable[Migration]) -> bool:
    """Return True if older code works without unapplying these migrations."""
    return all(
        _is_addition(each, migration) for migration in migrations for each in database_operations(migration.operations)
    )


def may_change_rows(alias: str, migrations: Iterable[Migration]) -> bool:
    """Return True if the routers let these migrations run their own code on this database."""
    return any(
        isinstance(each, operations.RunPython | operations.RunSQL)
        and router.allow_migrate(alias, migration.app_label, **each.hints)
        for migration in migrations
        for each in database_operations(migration.operations)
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
