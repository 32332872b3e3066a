"""Fills a cluster without data from the backup, for litefs_recover.

Only the primary restores. The other nodes wait, and continue the work if they become the primary. The order of the
databases is explained in backup/DESIGN.md, "Added databases".

In this module, `file` is the file name of a database. A database in DATABASES is *configured*; any other is *added*.
"""

from __future__ import annotations

import json
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from django.core.management import call_command
from django.core.management.base import CommandError
from django.db import OperationalError, connections

from litefs_django.backup.errors import BackupError, NotInBackup
from litefs_django.backup.node_record import NodeRecord, TakeoverPermit
from litefs_django.backup.opening import open_store
from litefs_django.conf.directories import read_cluster_id
from litefs_django.conf.settings import DIRECTORIES_DATABASE, LiteFSSettings
from litefs_django.data import copying
from litefs_django.data.moments import format_moment
from litefs_django.data.output import Output, command_errors
from litefs_django.data.restoring import local_page_count, offering_moments
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.read_confirmation import ReadConfirmation, describe_doubt
from litefs_django.db.log import logger
from litefs_django.db.used_ids import MAY_BE_REUSED
from litefs_django.ipc.supervised import is_supervised
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.atomic_file import AtomicFile, write_atomically
from litefs_django.system.errors import MountError
from litefs_django.system.paths import exists

if TYPE_CHECKING:
    from litefs_django.backup.catalog import Catalog

_FILES = DIRECTORIES_DATABASE.name  # the database of the shared directories
_EMPTY_SIZE = 1  # pages of a database without tables
_PAUSE = 0.5  # seconds


class _NoTables(BackupError):
    """The restored database is empty."""


def recover(settings: LiteFSSettings, url: str, moment: float | None, files: Mapping[str, str], output: Output) -> None:
    """Restore each database that has no tables, or wait until the primary has. Raise CommandError or LiteFSError.

    `url` is that of the site's backup. `moment` is the Unix time to restore, None for the newest state. `files` has the
    file name of each configured database by its alias.
    """
    LiteFSMount(settings.mount_path).check_access()
    configured = {file: cast(DatabaseWrapper, connections[alias]) for alias, file in files.items()}
    _Recovery(settings, url, moment, configured, output).run()


class _Recovery:
    """The steps of `recover`, in their order."""

    def __init__(
        self,
        settings: LiteFSSettings,
        url: str,
        moment: float | None,
        configured: Mapping[str, DatabaseWrapper],
        output: Output,
    ) -> None:
        self._settings = settings
        self._url = url
        self._moment = moment
        self._configured = configured
        self._output = output
        self._backups = _Backups(settings, url, moment)

    def run(self) -> None:
        if not is_supervised():  # a node with data must serve reads also without a standby
            for database in self._configured.values():
                self._wait_until_saved(database)
        # Added databases come first. So tables in any other one show that they are complete, without the storage.
        with _errors_of("The site"):
            if not self._site_has_tables():
                self._recover_all_added()
        for file, database in self._configured.items():
            with _errors_of(file):
                if _has_tables(database):
                    self._output.log(f"{file} has data, so it is not restored. Only a node with an empty DATA_PATH is.")
                elif self._backups.permit(file):
                    self._recover_configured(database)
                else:
                    self._output.warn(
                        f"WARNING: {self._url} has no data of {file}, so it starts empty. Unless this is the site's "
                        'first start, stop it, and check LITEFS["BACKUP"] and that its disk is mounted.'
                    )

    def _recover_all_added(self) -> None:
        """Restore the added databases. If a backup lacks the moment, fail before any database changes."""
        # This needs packages that only sites with a backup have.
        from litefs_django.backup.discovery import find_added

        found = find_added(self._url, self._configured)
        pending = [file for file in found if not self._is_done(file)]
        # An earlier start may have created the shared directories, so they can look done without being restored.
        with _errors_of(_FILES):
            files_backup = self._backups.find_pending_files() if _FILES in found else None
        if not pending and files_backup is None:
            return
        if pending:
            self._output.log(f"The primary first restores the databases that are not in DATABASES ({len(pending)}).")

        has_rows = self._backups.permit_configured(self._configured)
        if has_rows and files_backup is not None:  # a site without rows to restore keeps its files
            # The permit of _FILES also means "restored". If it were granted here, a start after an error would skip it.
            absences = self._backups.permit_added([file for file in pending if file != _FILES])
            with _errors_of(_FILES):
                self._recover_files(files_backup)
        else:
            absences = self._backups.permit_added(pending)
        for file, absence in absences.items():
            with _errors_of(file):
                self._recover_added(file, absence)

    def _recover_files(self, catalog: Catalog) -> None:
        """Restore the shared directories, also over those of an earlier start that found no backup."""
        with self._open_added(_FILES) as database:
            self._log_if_waiting(database)
            while _wait_until_primary(database, unless=self._site_has_tables):
                if _has_tables(database):
                    self._output.warn(
                        f"WARNING: The backup replaces the shared files of an earlier start. Their {_FILES} is kept "
                        f"in {self._settings.data_path / 'replaced'}."
                    )
                if self._restore(database, replaces=True):
                    break
        self._backups.grant(_FILES, catalog)  # only now, because the permit shows that the files are restored

    def _recover_added(self, file: str, absence: str) -> None:
        """Restore an added database. `absence` is the reason to record its deletion instead, or ""."""

        def is_settled() -> bool:
            if self._is_done(file) or self._site_has_tables():
                return True
            # A replica that has the file does not wait for its deletion.
            return bool(absence) and not _is_primary(database) and exists(database.database_file.path)

        with self._open_added(file) as database:
            while _wait_until_primary(database, unless=is_settled):
                if absence:
                    # LiteFS and the backup record this deletion. Otherwise, the next recovery could restore the file.
                    self._output.warn(f"WARNING: {file} is not restored: {absence}. litefs_backups lists its moments.")
                    copying.connect(database)
                    database.close()
                    database.database_file.path.unlink()
                    continue
                try:
                    self._restore(database)
                except _NoTables:  # dropped tables leave free pages, so the size did not show it
                    absence = "it had no tables"

    def _recover_configured(self, database: DatabaseWrapper) -> None:
        """Return once the database has tables that no failover can lose."""
        self._log_if_waiting(database)
        while True:
            confirmation = ReadConfirmation(database.database_file)  # it covers the reads that follow
            if _has_tables(database):
                if not confirmation.find_doubt():
                    return
                self._wait_until_saved(database)  # a failover may remove the tables, so look again afterwards
            elif _wait_until_primary(database, unless=partial(_has_tables, database)):
                self._restore(database)

    def _restore(self, database: DatabaseWrapper, *, replaces: bool = False) -> bool:
        """Import the backup, over existing tables only with `replaces`. Return True if the import has succeeded."""
        from litefs_django.backup.litestream_format import SECOND
        from litefs_django.backup.restore import restore

        file = database.database_file.path.name
        self._output.log(f"Restoring {file} from {self._url}.")
        with AtomicFile(self._settings.data_path / f"{file}-restored") as part:
            with self._output.progress() as progress:
                report = partial(progress.step, "Restoring")
                chosen = restore(open_store(self._url, file), part.path, self._moment, report=report)
                report()  # raises for a signal at the end of the download
            restored_at = chosen.end.time / SECOND
            # If SQLite cannot read the copy, litefs_import explains why.
            with suppress(sqlite3.Error), closing(sqlite3.connect(part.path)) as restored:
                if not copying.table_names(restored.cursor(), "main"):
                    raise _NoTables(f"{file} had no tables at that time.")
            if not (chosen.is_newest and chosen.is_current):
                self._carry_over_newest(file, part.path)
            # Ask again, because the download may have taken long.
            if not replaces and _has_tables(database):
                return False
            if file in (*self._configured, _FILES):
                self._record_moment(file, restored_at)
            try:
                call_command("litefs_import", database.database_file.path, part.path, interactive=False, verbosity=0)
            except CommandError:
                if _is_primary(database):
                    raise
                self._wait_until_saved(database)
                return False  # unless it has the import, the next primary repeats it
        self._output.log(f"Restored {file} as it was after its last transaction at {format_moment(restored_at)}.")
        self._output.log(f"Any writes that had not reached the backup are lost. {MAY_BE_REUSED}")
        return True

    def _carry_over_newest(self, file: str, copy: Path) -> None:
        from litefs_django.db.used_ids.from_backup import carry_over_newest

        scratch = self._settings.data_path / f"{file}-newest"
        with self._output.progress() as progress:
            report = partial(progress.step, "Reading the ids of the newest state")
            doubt = carry_over_newest(open_store(self._url, file), copy, scratch, report)
            report()  # raises for a signal at the end of the download
        if doubt:
            self._output.warn(f"WARNING: {file}: {doubt} {MAY_BE_REUSED}")

    def _record_moment(self, file: str, moment: float) -> None:
        """Store the Unix time for litefs_deploy. This precedes the import, which no later start repeats."""
        path = self._settings.data_path / "restored.json"
        moments = {}
        with suppress(FileNotFoundError, ValueError):  # this is the first database, or the file is damaged
            moments = json.loads(path.read_text())
        write_atomically(path, json.dumps(moments | {file: moment}))

    def _wait_until_saved(self, database: DatabaseWrapper) -> None:
        """Return once the cluster has this node's transactions, or has replaced them."""
        logged = ""
        while doubt := ReadConfirmation(database.database_file).find_doubt():
            if doubt != logged:
                logged = doubt
                self._output.log(f"Waiting: {describe_doubt(database.alias, doubt)}")
            time.sleep(_PAUSE)
        database.close()

    def _log_if_waiting(self, database: DatabaseWrapper) -> None:
        if not _is_primary(database):
            file = database.database_file.path.name
            self._output.log(f"Waiting until the primary has restored {file}. It needs --restore, too.")

    def _site_has_tables(self) -> bool:
        return any(map(_has_tables, self._configured.values()))

    def _is_done(self, file: str) -> bool:
        """Return True if this node has the database with more than the schema's page, or its deletion."""
        try:
            pages = local_page_count(self._settings.data_path, file)
        except FileNotFoundError:  # a snapshot has replaced the last transaction's file
            return False
        return pages is not None and pages != _EMPTY_SIZE

    def _open_added(self, file: str) -> closing[DatabaseWrapper]:
        return closing(copying.find_database(str(self._settings.mount_path / file)))


class _Backups:
    """The backups of all databases.

    The `permit` methods check a backup, and grant this node a permit to continue it. Permits remain after an error.
    """

    def __init__(self, settings: LiteFSSettings, url: str, moment: float | None) -> None:
        self._settings = settings
        self._url = url
        self._moment = moment

    def find_pending_files(self) -> Catalog | None:
        """Return the shared directories' backup if another cluster may have written it, and it is not restored."""
        from litefs_django.backup.catalog import Catalog
        from litefs_django.backup.discovery import why_absent

        catalog = Catalog(open_store(self._url, _FILES))
        if catalog.manifest is None or catalog.manifest.cluster == (read_cluster_id(self._settings.data_path) or ""):
            return None
        if NodeRecord(self._settings.data_path, _FILES, catalog.store.url).permit() is not None:
            # `_Recovery._recover_files` has finished.
            return None
        return None if why_absent(catalog, self._moment, self._settings.backup_keep) else catalog

    def permit_configured(self, files: Iterable[str]) -> bool:
        """Let this node continue the backups of the databases in DATABASES. Return True if one has data to restore.

        Raise NotInBackup if one lacks the moment.
        """
        from litefs_django.backup.plan import plan

        has_rows = False
        for file in files:
            if self.permit(file):
                plan(self._open_and_grant(file), self._moment)
                has_rows = True
        return has_rows

    def permit_added(self, files: list[str]) -> dict[str, str]:
        """Let this node continue these backups. Map each file to the reason why it has nothing to restore, or ""."""
        from litefs_django.backup.discovery import why_absent
        from litefs_django.backup.store import in_parallel

        def permit(file: str) -> str:
            with _errors_of(file):
                return why_absent(self._open_and_grant(file), self._moment, self._settings.backup_keep)

        return dict(zip(files, in_parallel(permit, files), strict=True))

    def permit(self, file: str) -> bool:
        """Let this node continue a database's backup. Return False if the newest state is wanted, and there is none."""
        from litefs_django.backup.plan import plan

        try:
            catalog = self._open_and_grant(file)
        except NotInBackup:
            if self._moment is None:
                return False
            raise
        if self._moment is not None:
            return True
        with suppress(NotInBackup):
            return plan(catalog).end.size > _EMPTY_SIZE
        # The newest state cannot be restored. If any data was stored, the restore reports why.
        return bool(catalog.all_snapshots or catalog.store.files(0))

    def _open_and_grant(self, file: str) -> Catalog:
        """Return a database's backup, and let this node continue it."""
        from litefs_django.backup.catalog import Catalog

        catalog = Catalog(open_store(self._url, file))
        self.grant(file, catalog)
        return catalog

    def grant(self, file: str, catalog: Catalog) -> None:
        """Let this node's backup process take over from the lost cluster."""
        record = NodeRecord(self._settings.data_path, file, catalog.store.url)
        if catalog.manifest is not None or catalog.all_snapshots:
            record.grant(TakeoverPermit(catalog.manifest.token if catalog.manifest else "", is_forced=False))


@contextmanager
def _errors_of(subject: str) -> Iterator[None]:
    with command_errors(f"{subject} was not restored."), offering_moments("--restore"):
        yield


def _wait_until_primary(database: DatabaseWrapper, unless: Callable[[], bool]) -> bool:
    """Return True once this node is the primary, or False once `unless` shows that no work is left."""
    while not unless():
        if _is_primary(database):
            return True
        time.sleep(_PAUSE)
    return False


def _has_tables(database: DatabaseWrapper) -> bool:
    """Return True if the database has tables. Wait while LiteFS is down: an unreadable database is not empty."""
    logged = ""
    while True:
        try:
            return copying.database_size(database) > 0
        except (OperationalError, MountError) as error:
            if str(error) != logged:
                logged = str(error)
                logger.warning("Waiting until %s can be read: %s", database.database_file.path.name, logged)
        database.close()
        time.sleep(_PAUSE)


def _is_primary(database: DatabaseWrapper) -> bool:
    try:
        return database.database_file.mount.is_primary(database.database_file.path.name)
    except MountError:
        return False
