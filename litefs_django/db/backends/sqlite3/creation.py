"""Test databases: in memory, which needs no LiteFS, or on the mount with a TEST NAME."""

from contextlib import closing
from pathlib import Path
from typing import Any

from django.db.backends.sqlite3 import creation

from litefs_django.conf import site_conf
from litefs_django.system.paths import exists


class DatabaseCreation(creation.DatabaseCreation):
    """As Django's for SQLite, but a TEST NAME is a file name on the mount."""

    connection: Any

    def _get_test_db_name(self) -> str:
        name: str = super()._get_test_db_name()  # type: ignore[misc]
        if self.is_in_memory_db(name):
            return name
        if not site_conf.is_enabled():
            return str(site_conf.in_base_directory(name))
        return str(self.connection.get_litefs_settings().mount_path / name)

    def test_db_signature(self) -> tuple[Any, ...]:
        """As Django's for SQLite, with the TEST NAME from the settings instead of the path on the mount."""
        name: str = super()._get_test_db_name()  # type: ignore[misc]
        return self.connection.settings_dict["NAME"], self.connection.alias if self.is_in_memory_db(name) else name

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        if not self.connection.is_on_litefs:
            super()._clone_test_db(suffix, verbosity, keepdb)  # type: ignore[misc]
            return
        # Copying the file, as Django does, would lose what is still in the WAL.
        target = self.connection.copy(self.connection.alias)
        target.settings_dict |= {"NAME": self.get_test_db_clone_settings(suffix)["NAME"]}
        path = Path(target.settings_dict["NAME"])
        if exists(path):
            if keepdb:
                return
            if verbosity >= 1:
                self.log(f"Destroying old test database {path}...")
            path.unlink()
        self.connection.ensure_connection()
        target.ensure_connection()
        with closing(target):
            self.connection.connection.backup(target.connection)
