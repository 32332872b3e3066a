"""The judges of the soak test find each kind of wrong result, and its plans cover all that it can do."""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import islice, product
from pathlib import Path

import pytest

from tests.faults.faults import KINDS
from tests.faults.soaking import judges
from tests.faults.soaking.activities import ACTIVITIES
from tests.faults.soaking.plans import BLACKOUT, POWER_CUT, SWITCHOVER, Moment, draw_plans
from tests.support.project import ledger
from tests.support.project.ledger import Version, WrongData
from tests.support.visitor import Outcome

WRITE = judges.Call("server", "transfer", "db", 10, 11, "first", Version(2, 1), "position")
READ = replace(WRITE, task="read", name="")


@pytest.fixture
def cursor(tmp_path: Path) -> Iterator[sqlite3.Cursor]:
    """A ledger in the file "db", after WRITE. `earlier` has its debits from before, and `other` those of edition 1."""
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as connection:
        cursor = connection.execute("PRAGMA synchronous = OFF")
        for edition, copy in enumerate(["other", "earlier"], 1):
            for table in ledger.TABLES:
                cursor.execute(f"DROP TABLE IF EXISTS {table}")
            ledger.create(cursor, edition, size=100)
            cursor.execute(f"CREATE TABLE {copy} AS SELECT * FROM ledger_debit")
        ledger.transfer(cursor, WRITE.name)
        yield cursor


def kinds(findings: Iterable[str]) -> list[str]:
    return [finding.partition(":")[0] for finding in findings]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("REPLACE INTO ledger_debit SELECT * FROM ledger_credit", "another table"),
        ("REPLACE INTO ledger_debit SELECT * FROM earlier", "part of a transaction"),
        ("REPLACE INTO ledger_debit SELECT * FROM other", "editions"),
        ("DELETE FROM ledger_journal WHERE id = 1", "part of a transaction"),
        ("UPDATE ledger_attachment SET content = zeroblob(100)", "checksum"),
        ("DELETE FROM ledger_attachment", "no rows"),
    ],
)
def test_wrong_reads(cursor: sqlite3.Cursor, change: str, message: str) -> None:
    assert ledger.read(cursor) == WRITE.version
    cursor.execute(change)
    with pytest.raises(WrongData, match=message):
        ledger.read(cursor)


def test_damaged_copy(cursor: sqlite3.Cursor, tmp_path: Path) -> None:
    cursor.executescript("PRAGMA writable_schema = ON; DELETE FROM sqlite_master WHERE name = 'other'")
    with pytest.raises(WrongData, match="integrity_check"):
        judges.content_of(tmp_path / "db")


def test_different_copies(cursor: sqlite3.Cursor, tmp_path: Path) -> None:
    copies = {name: judges.content_of(tmp_path / "db") for name in "ab"}
    cursor.execute("UPDATE other SET amount = 1")
    copies["c"] = judges.content_of(tmp_path / "db")
    assert list(judges.find_different(copies)) == ["copies differ: a and c, in ['other']"]


def test_lost_and_repeated_writes(cursor: sqlite3.Cursor, tmp_path: Path) -> None:
    def judge(*calls: judges.Call) -> list[str]:
        return kinds(judges.find_lost(calls, judges.content_of(tmp_path / "db")))

    missing = replace(WRITE, name="second")
    assert not judge(WRITE, replace(missing, version=None, error="504"), replace(missing, version=Version(1, 9)))
    assert judge(missing) == ["lost"]
    assert judge(replace(WRITE, task="replace", name="", version=Version(3, 0))) == ["lost"]
    ledger.transfer(cursor, WRITE.name)
    assert judge(WRITE) == ["saved twice"]


def test_error_pages_must_be_true(cursor: sqlite3.Cursor, tmp_path: Path) -> None:
    def judge(name: str, outcome: Outcome) -> list[str]:
        call = replace(WRITE, name=name, version=None, outcome=outcome)
        return kinds(judges.find_lost([call], judges.content_of(tmp_path / "db")))

    assert not judge("second", Outcome.REFUSED)
    assert judge(WRITE.name, Outcome.REFUSED) == ["refused, but present"]


def test_stale_reads() -> None:
    old = replace(READ, version=Version(2, 0))
    assert not kinds(judges.find_stale([WRITE, READ, replace(old, position="earlier")]))
    assert kinds(judges.find_stale([WRITE, old])) == ["stale read"]


@pytest.mark.parametrize(
    ("error", "calm_after", "expected"),
    [
        ("OperationalError: locking protocol", 20, []),
        ("OperationalError: locking protocol", 5, ["error without a fault"]),
        ("DatabaseError: database disk image is malformed", 20, ["wrong data"]),
        ('500 {"error": "WrongData: no rows"}', 20, ["wrong data"]),
        (judges.CRASHED, 20, [judges.CRASHED]),
    ],
)
def test_errors(error: str, calm_after: float, expected: list[str]) -> None:
    assert kinds(judges.find_errors([READ, replace(READ, version=None, error=error)], calm_after)) == expected


def test_plans() -> None:
    plans = list(islice(draw_plans(1, asgi=False), 1000))
    assert plans[:20] == list(islice(draw_plans(1, asgi=False), 20))
    assert {kind for plan in plans[:80] for kind in plan.faults} == {*KINDS, POWER_CUT, BLACKOUT, SWITCHOVER}
    aims = {(activity, plan.moment) for plan in plans for activity in plan.activities.values()}
    assert aims == set(product(ACTIVITIES, Moment))
