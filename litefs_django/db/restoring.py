"""The steps of a restore that litefs_restore, litefs_recover and `litefs_deploy restore` share."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit

from django.core.management.base import CommandError

from litefs_django._litefs.backup.errors import IS_MOUNTED, NotInBackup
from litefs_django._litefs.databases.transaction_files import ltx_files, read_header
from litefs_django.db.command_output import format_size
from litefs_django.db.moments import format_exactly, format_moment

if TYPE_CHECKING:
    from litefs_django._litefs.backup.plan import Plan
    from litefs_django._litefs.backup.store import BackupStore


def open_store(url: str, file: str) -> BackupStore:
    """Return the backup of one database, for reading. Raise BackupError; NotInBackup if its directory is missing."""
    # These need packages that only sites with a backup have.
    from litefs_django._litefs.backup.restore import PATIENCE
    from litefs_django._litefs.backup.store import BackupStore, database_url

    base = urlsplit(url)
    if base.scheme == "file" and os.path.isdir(base.path) and not os.path.isdir(Path(base.path, quote(file))):
        raise NotInBackup(f"{url} has no backup of {file!r}. litefs_backups lists the databases. {IS_MOUNTED}")
    return BackupStore(database_url(url, file), mkdir=False, patience=PATIENCE)


@contextmanager
def offering_moments(option: str) -> Iterator[None]:
    """Add the nearest moments that can be restored to NotInBackup. `option` is what the user types before a time."""
    try:
        yield
    except NotInBackup as error:
        nearest = {"before": error.before, "after": error.after}
        offers = [f"{option} '{format_exactly(at)}' ({side})" for side, at in nearest.items() if at is not None]
        if not offers:
            raise
        raise NotInBackup(f"{error} The nearest moments that can be restored: {' or '.join(offers)}.") from error


def describe_restored(file: str, restored: Plan, option: str) -> str:
    """Return the moment and the size of a restored database. Raise CommandError if it was deleted at that moment."""
    moment = format_moment(restored.end.time / 1000)
    if not restored.end.size:
        raise CommandError(f"{file} was deleted at {moment}. Choose an earlier time with {option}.")
    where = "the backup" if restored.is_current else f"history {restored.history.name}"
    if restored.is_newest:
        place = f", the newest in {where}"
    elif restored.is_current:
        place = ""
    else:
        place = f", in {where}"
    size = format_size(restored.end.size * restored.end.page_size)
    return f"{file} as it was after its last transaction at {moment}{place}; {size}. Its checksum is correct."


def local_page_count(data_path: Path, file: str) -> int | None:
    """Return the pages that a database has on this node: 0 after its deletion, None without any transaction.

    This reads only LiteFS's own files, so it does not create the database. Raise OSError.
    """
    files = ltx_files(data_path, file)
    last = files.ending(files.last)
    return None if last is None else read_header(last).size
