"""Find the migrations that a database on LiteFS lacks on a node, for litefs_migrate and litefs_check."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from typing import NamedTuple, cast

from django.db import OperationalError, connections
from django.db.migrations.executor import MigrationExecutor

from litefs_django.cluster.peers.peers import Peers, peers_from_settings
from litefs_django.conf import site_conf
from litefs_django.conf.settings import ClusterConfig
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.read_confirmation import ReadConfirmation, describe_doubt
from litefs_django.health.deploy_commands import with_command
from litefs_django.health.status.results import Finding
from litefs_django.migrating.progress import describe_partly_unapplied
from litefs_django.system.errors import LiteFSApiError, MountError
from litefs_django.system.threads import call_for_each

_TIMEOUT = 5.0  # seconds for reading a database
SYNC_TIMEOUT = 1.0  # seconds for a transaction to reach another node, which normally takes milliseconds
_SYNC_PAUSE = 0.02


class LocalDatabase(NamedTuple):
    """A database on this node, by its file name."""

    name: str
    txid: int
    lacks_migrations: bool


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


def describe_missing(database: DatabaseWrapper) -> str:
    """Return what the database lacks on this node with the fix, or why it cannot be read; "" if it has all."""
    try:
        return " ".join(find_missing_migrations(database) or ())
    except (OperationalError, MountError) as error:
        return str(error)


def check_nodes(
    aliases: Sequence[str], cluster: ClusterConfig, warn: Callable[[str], None]
) -> tuple[list[str], list[str]]:
    """Return what each node lacks, and the names of those that do not answer. `warn` gets their errors."""
    databases = [cast(DatabaseWrapper, connections[alias]) for alias in aliases]
    problems: list[str] = []
    local = []
    for database in databases:
        confirmation = ReadConfirmation(database.database_file)
        if reason := describe_missing(database):
            problems.append(f"{cluster.this_name}: {reason}")
        elif doubt := confirmation.find_doubt():
            problems.append(f"{cluster.this_name}: {describe_doubt(database.alias, doubt)}")
        file = database.database_file
        with suppress(MountError):  # without its own position, this node cannot compare the others
            position = file.mount.position(file.path.name)
            local.append(LocalDatabase(file.path.name, position.txid if position else 0, bool(reason)))
    unreachable = []
    peers = peers_from_settings(site_conf.get_settings())
    for node in cluster.others:
        try:
            problems += compare_node(node.name, peers, local)
        except LiteFSApiError as error:
            unreachable.append(node.name)
            warn(f"{node.name} was not checked: {error}")
    return problems, unreachable


def compare_node(node: str, peers: Peers, local: Sequence[LocalDatabase]) -> list[str]:
    """Return what another node lacks, by its positions. Raise LiteFSApiError if it does not answer."""
    deadline = time.monotonic() + SYNC_TIMEOUT
    while True:
        txids = {name: position.txid for name, position in peers.client(node).positions().items()}
        problems = []
        for database in local:
            txid = txids.get(database.name, 0)
            if database.lacks_migrations and txid <= database.txid:
                problems.append(f"{node}: {database.name} lacks migrations, as on this node.")
            elif txid < database.txid:
                problems.append(f"{node}: {database.name} is behind this node.")
        if not problems or any(database.lacks_migrations for database in local) or time.monotonic() > deadline:
            return problems
        time.sleep(_SYNC_PAUSE)


def check_migrations() -> Iterator[Finding]:
    """Yield a finding for each database on LiteFS. Each is read in a thread, because the mount can hang."""
    aliases = list(site_conf.databases())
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
