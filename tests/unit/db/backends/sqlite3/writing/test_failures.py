"""The errors of a write. A real LiteFS cannot be made to fail at these moments, so the role is a mock."""

import sqlite3
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.standby.received_file import MAX_DATABASES, ReceivedFile, ReceivedFileWriter
from litefs_django.db.backends.sqlite3.database_file import Role
from litefs_django.db.backends.sqlite3.writing.failures import find_obstacle, translate_error
from litefs_django.exceptions import CommitOutcomeUnknown


@pytest.mark.parametrize("is_commit", [False, True])
@pytest.mark.parametrize("current", [Role.PRIMARY, Role.REPLICA])
@pytest.mark.parametrize("name", ["FSYNC", "SHMSIZE", "SHMMAP", "WRITE", "GETTEMPPATH"])
def test_an_error_after_the_frames_has_an_unknown_outcome(name: str, current: Role, is_commit: bool) -> None:
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = getattr(sqlite3, f"SQLITE_IOERR_{name}")
    role = Mock(refresh=lambda: current, database_file=Mock(alias="default", is_disk_full=lambda: False))
    translated = translate_error(error, role, Mock(lacks_commit=lambda: False), is_commit=is_commit)
    assert isinstance(translated, CommitOutcomeUnknown) == (is_commit and name not in ("WRITE", "GETTEMPPATH"))
    assert role.writes_file.record_failure.called == (current is Role.PRIMARY and name != "GETTEMPPATH")


def test_a_write_that_the_standby_could_never_confirm_is_refused(tmp_path: Path) -> None:
    def obstacle(name: str) -> object:
        return find_obstacle(Mock(path=Path(name), is_disk_full=lambda: False), ReceivedFile(tmp_path))

    writer = ReceivedFileWriter(tmp_path)
    writer.begin(1)
    for number in range(1, MAX_DATABASES):
        writer.set_received(f"tenant{number}", 1)
    assert obstacle("last") is None
    writer.set_received("last", 1)
    assert [obstacle("tenant1"), obstacle("last")] == [None, None]
    assert "at most 1022 databases" in str(obstacle("further"))
    writer.begin(0)  # commits do not wait
    assert obstacle("further") is None
