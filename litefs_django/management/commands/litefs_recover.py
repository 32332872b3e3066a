from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import cast
from urllib.parse import quote

from django.core.management import call_command
from django.core.management.base import CommandError, CommandParser
from django.db import OperationalError, connections

from litefs_django._litefs.backup.errors import BackupError, NotInBackup
from litefs_django._litefs.backup.node_record import NodeRecord, Permit
from litefs_django._litefs.errors import MountError
from litefs_django._litefs.system.atomic_file import AtomicFile
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.management import copying
from litefs_django.management.backup_options import database_names, find_url, offering_moments, open_store
from litefs_django.management.base import LiteFSCommand, command_errors, require_settings
from litefs_django.management.moments import format_moment, parse_moment

_PAUSE = 0.5  # seconds


class Command(LiteFSCommand):
    help = "Restores the backup into each database that has no tables. On a replica, waits for the primary to do it."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--at", metavar="TIME", help="Like '2026-12-24 17:59:30'. Default: the newest state.")

    def handle(self, *, at: str | None, **options: object) -> None:
        self._settings, self._url = require_settings(), find_url(None)
        self._moment = parse_moment(at).timestamp() if at is not None else None
        for alias, file in database_names().items():
            database = cast(DatabaseWrapper, connections[alias])
            database.database_file.mount.check_access()
            with command_errors(f"{file} was not restored."), offering_moments("--restore"):
                if _has_tables(database):
                    self.log(f"{file} has data, so it is not restored. Only a node with an empty DATA_PATH is.")
                elif self._prepare(file):
                    self._restore_or_wait(database, file)
                else:
                    self.stderr.write(
                        f"WARNING: {self._url} has no data of {file}, so it starts empty. Unless this is the site's "
                        'first start, stop it, and check LITEFS["BACKUP"] and that its disk is mounted.'
                    )

    def _prepare(self, file: str) -> bool:
        """Let this node continue the backup. Return False if the newest state is wanted, and there is none."""
        # These need packages that only sites with a backup have.
        from litefs_django._litefs.backup.catalog import Catalog
        from litefs_django._litefs.backup.plan import plan
        from litefs_django._litefs.backup.store import BackupStore

        base = BackupStore(self._url, mkdir=False)  # fails if the disk is not mounted
        if self._moment is None and base.is_directory and quote(file) not in base.storage.directories(""):
            return False
        catalog = Catalog(open_store(self._url, file))
        record = NodeRecord(self._settings.data_path, file, catalog.store.url)
        if catalog.mark is not None or catalog.all_snapshots:
            record.grant(Permit(catalog.mark.token if catalog.mark else "", is_forced=False))
        if self._moment is not None:
            return True
        with suppress(NotInBackup):
            return plan(catalog).end.size > 1  # more than the schema's page
        return bool(catalog.all_snapshots or catalog.store.files(0))

    def _restore_or_wait(self, database: DatabaseWrapper, file: str) -> None:
        if not _is_primary(database):
            self.log(f"Waiting until the primary has restored {file}. It needs --restore, too.")
        while not _has_tables(database):
            if _is_primary(database):
                self._restore(database, file)
            else:
                time.sleep(_PAUSE)

    def _restore(self, database: DatabaseWrapper, file: str) -> None:
        from litefs_django._litefs.backup.restore import restore

        self.log(f"Restoring {file} from {self._url}.")
        with AtomicFile(self._settings.data_path / f"{file}-restored") as part:
            with self.progress() as progress:
                report = partial(progress.step, "Restoring")
                chosen = restore(open_store(self._url, file), part.path, self._moment, report=report)
            if chosen.end.size <= 1:
                raise BackupError(f"{file} had no tables at that time.")
            if _has_tables(database):
                return
            try:
                call_command("litefs_import", database.alias, part.path, interactive=False, verbosity=0)
            except CommandError:
                if _is_primary(database):
                    raise
                return  # the next primary does it
        self.log(f"Restored {file} as it was after its last transaction at {format_moment(chosen.end.time / 1000)}.")


def _has_tables(database: DatabaseWrapper) -> bool:
    """Wait while LiteFS is down: a database that cannot be read is not empty."""
    while True:
        with suppress(OperationalError, MountError):
            if database.database_file.mount.device() is not None:
                return copying.database_size(database) > 0
        database.close()
        time.sleep(_PAUSE)


def _is_primary(database: DatabaseWrapper) -> bool:
    with suppress(MountError):
        return database.database_file.mount.is_primary(database.database_file.path.name)
    return False
