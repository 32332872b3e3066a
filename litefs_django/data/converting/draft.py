"""Keeps the new database under a temporary name until it is complete, so that no site can start with a part of it."""

import glob
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from django.core.management import CommandError, call_command
from django.db import DEFAULT_DB_ALIAS, connection

from litefs_django.conf import site_conf


@contextmanager
def draft_database() -> Iterator[None]:
    """Point the default database at a temporary file, which becomes the database only if the block succeeds.

    The default database must have no tables, because a plain file is deleted after a failure.
    """
    with connection.cursor() as cursor:
        _, _, name = cursor.execute("PRAGMA database_list").fetchone()
    if not name:
        raise CommandError('The "default" database is in memory. Set its NAME to a new file.')
    file = Path(name)
    is_on_litefs = getattr(connection, "is_on_litefs", False)  # Django's own backend lacks this attribute
    parent = site_conf.read().data_path if is_on_litefs else file.parent
    prefix = f"{file.name}.unfinished-"
    connection.close()
    # A killed move leaves its draft. Removing it only frees space, so a failure to do that does not matter.
    for stale in parent.glob(f"{glob.escape(prefix)}*"):
        shutil.rmtree(stale, ignore_errors=True)
    with TemporaryDirectory(prefix=prefix, dir=parent) as directory:
        draft = Path(directory, file.name)
        if not is_on_litefs:
            file.rename(draft)  # keeps its owner and mode
        with _connected_to(draft):
            yield
        if is_on_litefs:
            _import(draft, file)
        else:
            _put_back(draft, file)


@contextmanager
def _connected_to(draft: Path) -> Iterator[None]:
    """Let the default connection use this file during the block. After a success, no rows are left in its WAL."""
    original = dict(connection.settings_dict)
    # With LITEFS_COPY, our ENGINE opens a plain file (`is_on_litefs` in db/backends/sqlite3/base.py).
    connection.settings_dict.update(NAME=str(draft), LITEFS_COPY=str(draft))
    try:
        yield
        with connection.cursor() as cursor:
            is_busy, _, _ = cursor.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        if is_busy:
            raise CommandError("Another connection uses the new file. Nothing was moved.")
    finally:
        connection.close()
        connection.settings_dict.clear()
        connection.settings_dict.update(original)


def _import(draft: Path, file: Path) -> None:
    if connection.introspection.table_names(include_views=True):
        raise CommandError(f"Another process has created tables in {file}. Nothing was moved.")
    connection.close()
    call_command("litefs_import", DEFAULT_DB_ALIAS, draft, interactive=False, verbosity=0)


def _put_back(draft: Path, file: Path) -> None:
    # SQLite would apply the WAL or the journal of another process's file to the moved rows.
    for path in (str(file), f"{file}-wal", f"{file}-journal"):
        if os.path.lexists(path):
            raise CommandError(f"Another process has created {path}. Nothing was moved. Stop it, and delete that file.")
    draft.replace(file)
