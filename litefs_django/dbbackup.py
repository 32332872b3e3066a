"""The connector with which django-dbbackup copies and restores a database of this app's ENGINE.

For an ENGINE that it does not know, django-dbbackup would use fixtures, and a restore would keep all newer rows. Each
backup names its connector, so the path of the class must not change.
"""

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

from dbbackup import settings
from dbbackup.db.base import CONNECTOR_MAPPING
from dbbackup.db.sqlite import SqliteBackupConnector
from django.core.management import call_command

from litefs_django.conf import site_conf


class Connector(SqliteBackupConnector):
    """Uses litefs_export and litefs_import. SQLite's own restore could shrink the file, which LiteFS cannot follow."""

    def create_dump(self) -> IO[bytes]:
        if not self.connection.is_on_litefs:
            dump: IO[bytes] = super().create_dump()
            return dump
        with TemporaryDirectory(dir=settings.TMP_DIR) as directory:
            path = Path(directory, "dump.sqlite3")
            call_command("litefs_export", self.database_name, path, interactive=False, verbosity=0)
            return path.open("rb")  # it stays readable without its directory

    def restore_dump(self, dump: IO[bytes]) -> None:
        if not self.connection.is_on_litefs:
            super().restore_dump(dump)
            return
        with TemporaryDirectory(dir=settings.TMP_DIR) as directory:
            path = Path(directory, "dump.sqlite3")
            with path.open("wb") as copy:
                shutil.copyfileobj(dump, copy)
            call_command("litefs_import", self.database_name, path, interactive=False)


def register() -> None:
    """Make `Connector` the default for each ENGINE that uses LiteFS."""
    for database in site_conf.databases().values():
        CONNECTOR_MAPPING.setdefault(database["ENGINE"], f"{__name__}.Connector")
