"""Which crashes of LiteFS count as damage, and when it may start. On real nodes: tests/cluster/raft/test_damage.py."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.supervisor.processes import database_repair
from litefs_django.supervisor.processes.database_repair import DatabaseRepair
from litefs_django.supervisor.processes.mount_watch import MountReport


@pytest.fixture
def repair(tmp_path: Path) -> DatabaseRepair:
    """The repair of a single node, without its thread: the test calls `check`."""
    repair = DatabaseRepair(Mock(data_path=tmp_path, others=[]), MountReport, Mock(), Mock())
    repair._loop = Mock()
    return repair


def may_start(repair: DatabaseRepair) -> bool:
    assert not repair.prepare_start()
    repair.check()
    return repair.prepare_start()


@pytest.mark.parametrize(
    ("cause", "is_damage"),
    [(b"panic: runtime error: index out of range", True), (b"fatal error: runtime: out of memory", False)],
)
def test_a_crash_while_a_database_is_opened(repair: DatabaseRepair, cause: bytes, is_damage: bool) -> None:
    for line in (b'wal-sync: short wal file exists on "db"', cause, b"github.com/superfly/litefs.(*DB).Open(0xc0)"):
        repair.findings.on_line(line)
    assert (repair.findings.refusal is not None) is is_damage


def test_a_mismatch_counts_only_until_the_next_start(repair: DatabaseRepair) -> None:
    run = repair.run
    repair.record_check("db", run, is_damaged=True)
    assert repair.problems()
    assert may_start(repair)
    repair.take_command()
    repair.record_check("db", run, is_damaged=True)
    assert not repair.is_damaged


def test_litefs_tries_a_refused_database_again(repair: DatabaseRepair, monkeypatch: pytest.MonkeyPatch) -> None:
    repair.findings.on_line(b'open databases: open database("db"): checksum mismatch')
    assert not may_start(repair)
    monkeypatch.setattr(database_repair, "_RETRY", 0.0)
    assert may_start(repair)


def test_litefs_never_starts_with_an_invalid_header(
    repair: DatabaseRepair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database_repair, "_RETRY", 0.0)
    directory = tmp_path / "dbs" / "db"
    (directory / "ltx").mkdir(parents=True)
    (directory / "ltx" / f"{1:016x}-{1:016x}.ltx").touch()
    (directory / "database").write_bytes(b"invalid")
    assert not may_start(repair)
    assert (directory / "database").exists()
