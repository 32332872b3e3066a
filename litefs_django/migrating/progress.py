"""The record of a migration that is partly applied, in the table django_migrations (DESIGN.md)."""

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from django.conf import settings
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder

# Values of `app`. No app can have such a name, so Django ignores the rows.
_PROGRESS = "litefs_migrate.progress "  # followed by the migration
# Format 4 and older store one row for each finished operation, with the name "shop.0002_x 1: DESCRIPTION".
_EARLIER_FORMAT = "litefs_migrate.operation"
# In place of a digest. It matches no migration, so a node's next attempt does not begin the migration again.
_UNDONE = "undone"


class Progress(NamedTuple):
    """The database has the changes of a migration's first `done` operations.

    - `is_begun`: it may also have changes of the next one
    - `digest`: identifies the operations to which `done` refers
    - `deferred`: the SQL of their indexes that Django has put off until the end of the migration
    """

    done: int = 0
    is_begun: bool = False
    digest: str = ""
    is_backwards: bool = False
    deferred: Sequence[str] = ()

    @property
    def touched(self) -> int:
        """The number of operations that may have left changes."""
        return self.done + 1 if self.is_begun else self.done

    def describe(self, name: str) -> str:
        state = f"{name} is partly {'unapplied' if self.is_backwards else 'applied'}"
        doubt = f", and perhaps some or all of operation {self.done + 1}" if self.is_begun else ""
        return f"{state}: the database has the changes of {self.done} of its operations{doubt}"


def read(connection: BaseDatabaseWrapper) -> dict[str, Progress]:
    """Return all records by the name of their migration, also those of migrations that have ended since."""
    recorder = MigrationRecorder(connection)
    if not recorder.has_table():
        return {}
    rows = list(recorder.migration_qs.filter(app__startswith="litefs_migrate."))
    found = _convert_earlier_format(row.name for row in rows if row.app == _EARLIER_FORMAT)
    for row in rows:
        if row.app.startswith(_PROGRESS):
            record = Progress(*json.loads(row.name))
            found[row.app.removeprefix(_PROGRESS)] = record._replace(deferred=tuple(record.deferred))
    return found


def _convert_earlier_format(operations: Iterable[str]) -> dict[str, Progress]:
    """Return the records that the names of these rows stand for."""
    counts = Counter(operation.partition(" ")[0] for operation in operations)
    # That format does not say whether the next operation was begun, so it may have been.
    return {name: Progress(done, is_begun=True) for name, done in counts.items()}


def unfinished(connection: BaseDatabaseWrapper) -> dict[str, Progress]:
    """Return the records of the migrations that have not ended."""
    found = read(connection)
    if not found:
        return {}
    loader = MigrationLoader(connection)
    applied = {".".join(key) for key in loader.applied_migrations}
    unapplied = {".".join(key) for key in loader.disk_migrations} - applied
    records = {}
    for name, record in found.items():
        ended = unapplied if record.is_backwards else applied
        if name not in ended:
            records[name] = record
    return records


def describe_partly_unapplied(connection: BaseDatabaseWrapper) -> str:
    """Return an error with its fix if a migration of this release is partly unapplied; otherwise ""."""
    for name, record in unfinished(connection).items():
        if record.is_backwards and name in map(".".join, MigrationLoader(None).disk_migrations):
            return (
                f"Migration {record.describe(name)}. Finish the rollback with `litefs_deploy rollback`. Or "
                f"{how_to_give_up(connection.alias, name, is_backwards=True)}."
            )
    return ""


def correct(connection: BaseDatabaseWrapper, name: str, digest: str, count: int) -> None:
    """Replace the record of an unfinished migration by the values of `litefs_migrate --record`."""
    record = unfinished(connection)[name]
    if record.is_backwards and digest == _UNDONE:
        delete(connection, name)
    else:
        save(connection, name, record._replace(done=count, is_begun=False, digest=digest))


def save(connection: BaseDatabaseWrapper, name: str, progress: Progress) -> None:
    rows = MigrationRecorder(connection).migration_qs
    text = json.dumps(progress)
    updated = rows.filter(app=_PROGRESS + name).update(name=text)
    if not updated:
        rows.create(app=_PROGRESS + name, name=text)


def delete(connection: BaseDatabaseWrapper, name: str) -> None:
    rows = MigrationRecorder(connection).migration_qs
    current = rows.filter(app=_PROGRESS + name)
    earlier = rows.filter(app=_EARLIER_FORMAT, name__startswith=f"{name} ")
    (current | earlier).delete()


def delete_ended(connection: BaseDatabaseWrapper) -> None:
    """Delete the records that would be misread if Django's `migrate` reversed their migrations."""
    for name in read(connection).keys() - unfinished(connection).keys():
        delete(connection, name)


def record_command(alias: str, name: str, digest: str, count: object = "COUNT") -> str:
    """Return the command with which a person corrects a record."""
    prefix = "litefs_deploy manage " if hasattr(settings, "LITEFS_DEPLOY") else ""
    return f"'manage.py {prefix}litefs_migrate --record {alias}/{name}/{digest} {count}'"


def how_to_give_up(alias: str, name: str, *, is_backwards: bool = False) -> str:
    changes = "the rollback's changes to it" if is_backwards else "its changes"
    return f"undo {changes} yourself, and run {record_command(alias, name, _UNDONE, 0)}"
