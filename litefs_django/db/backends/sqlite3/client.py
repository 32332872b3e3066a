"""`manage.py dbshell`: read-only on a replica."""

import sys
from collections.abc import Iterable
from contextlib import closing
from typing import Any

from django.db.backends.sqlite3 import client

from litefs_django.db.disabled_node import plain_path
from litefs_django.exceptions import CommitOutcomeUnknown

# The shell does not take the writer lock. Before version 3.51.3, SQLite could damage the database by a checkpoint while
# another program writes (https://sqlite.org/wal.html#walresetbug).
_NO_CHECKPOINTS = "PRAGMA wal_autocheckpoint = 0"
# LiteFS can stop if a part of a transaction is rolled back after SQLite has written some of its pages.
_NO_SPILLS = "PRAGMA cache_spill = OFF"
_SETUP = ["-cmd", ".output /dev/null", "-cmd", _NO_CHECKPOINTS, "-cmd", _NO_SPILLS, "-cmd", ".output stdout"]

_WARNING = (
    "Warning: a commit in this shell returns before the standby has received it, and is lost if this node fails at "
    "that moment. The shell waits for the standby when it ends. 'manage.py shell' waits in each commit.\n"
)


class DatabaseClient(client.DatabaseClient):
    def runshell(self, parameters: Iterable[str]) -> None:
        """On the primary, raise CommitOutcomeUnknown unless the standby has received the shell's commits."""
        database: Any = self.connection
        if not database.is_on_litefs:
            entry = database.settings_dict
            self._run(entry["NAME"] if database.is_in_memory_db() else plain_path(database.alias, entry), parameters)
            return
        # Without LiteFS the shell would create a plain file: this raises an error, or creates the database on LiteFS.
        # The open connection keeps the shell from deleting the WAL, which may contain the commit of a writer that died.
        with closing(database.get_new_connection(database.get_connection_params())) as connection:
            if connection.is_writable:
                self._run_on_primary(connection, parameters)
                return
        self._run(database.database_file.uri("ro"), ["-readonly", *parameters])

    def _run_on_primary(self, connection: Any, parameters: Iterable[str]) -> None:
        from litefs_django.db.backends.sqlite3.writing import standby_wait  # only on Linux

        file = connection.database_file
        reads = standby_wait.UnconfirmedReads(file, connection.role.received_file)
        if reads.must_wait and len(file.settings.cluster.data_nodes) > 1:
            sys.stderr.write(_WARNING)
        try:
            self._run(file.uri("rw"), [*_SETUP, *parameters])
        finally:
            # The shell fails if any statement has failed, also after others were committed.
            try:
                standby_wait.wait(file, reads.are_received)
            except standby_wait.NotOnStandby as error:
                message = f"The shell's last commit to database {file.alias!r}, if there was one, may be lost: {error}."
                raise CommitOutcomeUnknown(message, file.alias) from None

    def _run(self, name: Any, parameters: Iterable[str]) -> None:
        shell = self.connection.copy()
        shell.settings_dict["NAME"] = name
        client.DatabaseClient(shell).runshell(parameters)
