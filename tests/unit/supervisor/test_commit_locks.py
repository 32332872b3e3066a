"""The commit locks of databases that are not in the settings."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.conf.parse import parse_settings
from litefs_django.db.backends.sqlite3.database_file import locate_database
from litefs_django.db.backends.sqlite3.writing.write_locks import WriteLocks
from litefs_django.supervisor.commit_locks import CommitLocks
from tests.unit.configuring import TWO_NODES


def writer(run_path: Path, name: str) -> closing[WriteLocks]:
    settings = parse_settings({**TWO_NODES, "RUN_PATH": run_path}, {"default": "db"})
    return closing(WriteLocks(locate_database(name, name, settings), timeout=0))


def test_commits_are_awaited_and_blocked(tmp_path: Path) -> None:
    locks = CommitLocks(tmp_path, ["db"])
    with writer(tmp_path, "acme.sqlite3") as acme, writer(tmp_path, "new") as new:
        acme.take_commit_lock(lambda: False)
        assert locks.take(0) == ["acme.sqlite3"]
        acme.release_commit_lock()
        assert locks.take(0) == []
        for each in (acme, new, new):
            with pytest.raises(sqlite3.OperationalError, match="locked"):
                each.take_commit_lock(lambda: False)
        locks.release()
        for each in (acme, new):
            each.take_commit_lock(lambda: False)


def test_a_writer_on_the_old_mount_blocks_nobody(tmp_path: Path) -> None:
    locks = CommitLocks(tmp_path, ["db"])
    with writer(tmp_path, "acme") as hanging, writer(tmp_path, "acme") as later:
        hanging.take_writer_lock(lambda: False, with_commit_lock=True)
        assert locks.renew()
        later.take_writer_lock(lambda: False, with_commit_lock=True)
