"""Find the migrations that a database on LiteFS lacks, for litefs_migrate and litefs_check."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import cast

from django.db import connections
from django.db.migrations.executor import MigrationExecutor

from litefs_django import conf
from litefs_django._litefs.diagnosis.results import Finding
from litefs_django._litefs.health.deploy_commands import (
    with_command,
)
from litefs_django._litefs.system.threads import call_for_each
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.migrating.progress import describe_partly_unapplied

_TIMEOUT = 5.0  # seconds


def find_missing_migrations(database: DatabaseWrapper) -> tuple[str, str] | None:
    """Return what the database lacks on this node, and the fix; None if it has all migrations.

    Does not create a database. Raise OperationalError or MountError if it cannot be read.
    """
    database_file = database.database_file
    name = f"database {database.alias!r} ({database_file.path.name})"
    is_mounted = database_file.mount.device() is not None
    if is_mounted and database_file.mount.is_primary(database_file.path.name):
        fix = "Run litefs_migrate."
    else:
        fix = f"Migrate the primary ({database_file.mount.primary_name() or 'none is known'}) with this release."
    if is_mounted and not database_file.mount.has_file(database_file.path.name):
        return f"{name} does not exist on this node yet.", fix
    if reason := describe_partly_unapplied(database):
        return f"{name} has an unfinished rollback.", reason
    executor = MigrationExecutor(database)
    plan = executor.migration_plan(executor.loader.graph.leaf_nodes())
    if not plan:
        return None
    (first, _), *others = plan
    more = f" and {len(others)} more" if others else ""
    return f"{name} lacks {first.app_label}.{first.name}{more}.", fix


def check_migrations() -> Iterator[Finding]:
    """Yield a finding for each database on LiteFS. Each is read in a thread, because the mount can hang."""
    aliases = list(conf.databases())
    found = call_for_each(aliases, _check_database, _TIMEOUT)
    for alias in aliases:
        yield found.get(alias) or _unchecked(alias, f"no answer within {_TIMEOUT:g} s.")


def _check_database(alias: str) -> Finding:
    try:
        with closing(cast(DatabaseWrapper, connections[alias])) as database:
            missing = find_missing_migrations(database)
    except Exception as error:  # the project's migration files can raise anything
        return _unchecked(alias, str(error) or type(error).__name__)
    if missing is None:
        return Finding("ok", "migrations", f"database {alias!r} has all migrations")
    # Not an error: a new release is checked before its migrations run.
    return Finding("warning", "migrations", *missing)


def _unchecked(alias: str, reason: str) -> Finding:
    hint = with_command("Run: manage.py litefs_migrate --check", "manage litefs_migrate --check")
    return Finding("warning", "migrations", f"Cannot check the migrations of database {alias!r}: {reason}", hint)
