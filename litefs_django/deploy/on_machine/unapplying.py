"""Django's `migrate`, backwards: it unapplies exactly the migrations that an older release lacks."""

import copy
import io
import logging
import shutil
import sqlite3
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from django.apps import apps
from django.contrib.contenttypes.management import RenameContentType
from django.core.management import CommandError, call_command
from django.core.management.commands import migrate
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import CreateModel, Migration
from django.db.migrations.exceptions import InconsistentMigrationHistory
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from litefs_django.conf import site_conf
from litefs_django.db.backends.sqlite3.read_confirmation import confirmed_reads
from litefs_django.db.backends.sqlite3.writing.write_locks import open_lock
from litefs_django.db.used_ids.schema_changes import remember_dropped
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import copies
from litefs_django.deploy.on_machine.migrations import WayBack, obstacles
from litefs_django.migrating import progress
from litefs_django.migrating.steps import Hook, Steps, UncertainMigration, run_deferred_sql
from litefs_django.system.atomic_file import sync
from litefs_django.system.errors import LiteFSError
from litefs_django.system.file_lock import migration_lock_path
from litefs_django.system.paths import exists

logger = logging.getLogger(__name__)

_LOCK_TIMEOUT = 60.0  # seconds


def unapply(known: Collection[str], directory: str) -> str:
    """Copy the databases, and unapply the migrations that are not `known`. Return the directory of the copies.

    Another call continues after an interruption. It keeps the copies if `directory` has them. Raise DeployError.
    """
    try:
        with _migration_locks(), confirmed_reads(site_conf.databases()):
            aliases = _aliases_to_unapply(known)
            _copy_once(Path(directory))
            for alias in aliases:
                _unapply(alias, known)
    except DeployError:  # it is a LiteFSError, too
        raise
    except (CommandError, DatabaseError, InconsistentMigrationHistory, LiteFSError, OSError, sqlite3.Error) as error:
        raise DeployError(f"The rollback of the migrations has stopped: {error}") from error
    return directory


def _aliases_to_unapply(known: Collection[str]) -> list[str]:
    """Return the databases with migrations that are not `known`. Raise DeployError if any cannot be unapplied."""
    aliases = []
    migrations: list[Migration] = []
    unfinished: list[str] = []
    for alias in site_conf.databases():
        way = WayBack(connections[alias], known=known)
        if later := way.later():
            aliases.append(alias)
            migrations.extend(later)
            unfinished.extend(way.unfinished_obstacles(unapplies_others=True))
    reasons = [*obstacles(migrations, known), *unfinished]
    if reasons:
        distinct_reasons = dict.fromkeys(reasons)
        raise DeployError(f"The migrations cannot be unapplied: {'; '.join(distinct_reasons)}.")
    # "default" is first: only its run may change it (migrating/DESIGN.md).
    return sorted(aliases, key=lambda alias: alias != DEFAULT_DB_ALIAS)


def _copy_once(directory: Path) -> None:
    """Copy the databases, unless an earlier call has. The directory appears only when all copies are complete."""
    if exists(directory) and any(directory.iterdir()):
        return
    incomplete = directory.with_name(f"{directory.name}.incomplete")
    try:
        copies.export(incomplete)
        incomplete.rename(directory)
        sync(directory.parent)
    finally:
        shutil.rmtree(incomplete, ignore_errors=True)


@contextmanager
def _migration_locks() -> Iterator[None]:
    """Keep out litefs_migrate, and an earlier call that has outlived its connection. Raise DeployError on a replica."""
    aliases = site_conf.databases() if site_conf.is_enabled() else ()
    with ExitStack() as stack:
        for alias in aliases:
            file = connections[alias].database_file  # type: ignore[attr-defined]
            lock = stack.enter_context(closing(open_lock(file, migration_lock_path)))
            if not lock.acquire(_LOCK_TIMEOUT):
                raise DeployError(f"Another process is still migrating database {alias!r}. Run the command again.")
            if not file.mount.is_primary(file.path.name):
                raise DeployError("This node is not the primary any more. Run the command again.")
        yield


def _unapply(alias: str, known: Collection[str]) -> None:
    """Unapply the migrations that are not `known`. Raise DeployError.

    The command has no arguments for such a plan, so it gets another executor. It sends no post_migrate, whose receivers
    would use this release's models on the older tables. The older release sends that signal when it starts.
    """
    replaced = {"MigrationExecutor": partial(_Executor, known=known), "emit_post_migrate_signal": lambda *_, **__: None}
    originals = {name: getattr(migrate, name) for name in replaced}
    vars(migrate).update(replaced)
    try:
        with connections[alias].execute_wrapper(remember_dropped):
            call_command(migrate.Command(), database=alias, interactive=False, verbosity=0)
    finally:
        vars(migrate).update(originals)


class _Executor(WayBack):
    """Unapplies the later migrations, whatever targets the command passes."""

    def migration_plan(self, targets: Any, clean_start: bool = False) -> list[tuple[Migration, bool]]:
        if clean_start:
            # Django builds the models' states from this plan of all migrations.
            return super().migration_plan(targets, clean_start=True)
        is_backwards = True
        return [(migration, is_backwards) for migration in self.later()]

    def migrate(self, targets: Any, plan: Any = None, *args: Any, **kwargs: Any) -> ProjectState:
        _free_content_types(plan)
        return super().migrate(targets, plan, *args, **kwargs)

    def unapply_migration(self, state: ProjectState, migration: Migration, fake: bool = False) -> ProjectState:
        """Unapply it in steps, so that another run continues after an interruption (migrating/DESIGN.md)."""
        try:
            steps = Steps(migration, self.connection, is_backwards=True)
            # Only Django's executor gets the copy. The hooks need the migration's own operations.
            in_steps = copy.copy(migration)
            # Backwards, the last operation runs first.
            in_steps.operations = [Hook(partial(self._finish, migration)), *steps.wrap(), Hook(steps.check_unchanged)]
            return super().unapply_migration(state, in_steps, fake)
        except UncertainMigration as error:
            raise DeployError(str(error)) from error
        except Exception as error:  # the site's code can raise anything
            raise DeployError(f"Unapplying {migration} failed: {type(error).__name__}: {error}") from error

    def _finish(self, migration: Migration, schema_editor: BaseDatabaseSchemaEditor, state: ProjectState) -> None:
        """Remove the migration's records in its transaction. Django would use a second one."""
        run_deferred_sql(schema_editor)
        if not migration.atomic:
            # Django would check only after the following transaction has removed the records.
            self.connection.check_constraints()
        # A failed inner block would break the transaction, and the schema editor's exit would report only that.
        with nullcontext() if self.connection.in_atomic_block else transaction.atomic(self.connection.alias):
            _rename_permissions(migration, self.connection.alias, state)
            self._remove_records((migration.app_label, migration.name))
            progress.delete(self.connection, str(migration))

    def _remove_records(self, key: tuple[str, str]) -> None:
        """Remove the record of a migration, and those of the migrations that it has squashed."""
        self.recorder.record_unapplied(*key)
        migration = self.loader.disk_migrations.get(key)
        for replaced in getattr(migration, "replaces", ()):
            self._remove_records(tuple(replaced))


def _free_content_types(plan: list[tuple[Migration, bool]]) -> None:
    """If a new model has the former name of a renamed one, add an operation that frees the name of its content type.

    Django cannot rename the other content type back while that name is taken. The new model's row stays in the table
    under an unused name, like the content type of any deleted model.
    """
    former = set()
    for migration, _ in reversed(plan):  # in the order in which they were applied
        operations: list[Operation] = []
        for operation in migration.operations:
            # The command has sent pre_migrate, in which contenttypes adds this operation after each RenameModel.
            if isinstance(operation, RenameContentType):
                former.add((migration.app_label, operation.old_model))
            elif isinstance(operation, CreateModel) and (migration.app_label, operation.name_lower) in former:
                name = operation.name_lower
                # Backwards, this renames from the second name to the first.
                operations.append(RenameContentType(migration.app_label, f"{name}_unapplied_{time.time_ns()}", name))
            operations.append(operation)
        migration.operations = operations


def _rename_permissions(migration: Migration, alias: str, state: ProjectState) -> None:
    """Rename the permissions of renamed models. Django 6.1 does so in post_migrate, but no later run has this plan."""
    renames_model = any(isinstance(operation, RenameContentType) for operation in migration.operations)
    if not (renames_model and apps.is_installed("django.contrib.auth")):
        return
    from django.contrib.auth import management

    if rename := getattr(management, "rename_permissions_after_model_rename", None):
        state.clear_delayed_apps_cache()
        app = apps.get_app_config(migration.app_label)
        conflicts = io.StringIO()
        try:
            rename(app, verbosity=1, plan=[(migration, True)], using=alias, apps=state.apps, stdout=conflicts)
        except RuntimeError:
            # If permissions with the older names exist, Django prints them, renames none, and raises this error.
            if not conflicts.getvalue():
                raise
            logger.warning("Unapplying %s has renamed no permissions:\n%s", migration, conflicts.getvalue())
