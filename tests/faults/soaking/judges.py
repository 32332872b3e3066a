"""Checks of calls to the ledgers, and of copies of their databases. A finding begins with its kind and a colon."""

import hashlib
import marshal
import sqlite3
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from tests.support.project import ledger
from tests.support.project.ledger import Version, WrongData
from tests.support.visitor import Outcome

CRASHED = "crashed or hung"

_DAMAGE = (WrongData.__name__, "malformed", "not a database")  # in errors that no fault excuses


@dataclass(frozen=True, slots=True)
class Call:
    """A task of tasks.py, and its result."""

    client: str
    task: str
    database: str
    began: float
    ended: float
    name: str = ""  # of its transfer
    version: Version | None = None  # that it has read, or written
    position: str = ""  # of the node, before a read or after a write
    error: str = ""
    outcome: Outcome = Outcome.UNKNOWN  # that a server's error page states

    @property
    def saved(self) -> Version | None:
        return None if self.task == "read" else self.version

    def __str__(self) -> str:
        times = f"{self.began:.2f} to {self.ended:.2f}"
        return f"{self.task} in {self.database} by {self.client} at {times}: {self.error or self.version or 'done'}"


@dataclass(frozen=True, slots=True)
class Content:
    """A summary of an export, or of a restored database."""

    version: Version
    names: Sequence[str]  # of all transfers
    digests: Mapping[str, str]  # of each table


def content_of(file: Path) -> Content:
    """Raise WrongData or sqlite3.DatabaseError if the file is damaged."""
    with closing(sqlite3.connect(f"file:{file}?immutable=1", uri=True)) as connection:
        cursor = connection.cursor()
        ledger.check_integrity(cursor)
        schema = cursor.execute("SELECT * FROM sqlite_schema").fetchall()
        digests = {"sqlite_schema": _digest(schema)}
        for kind, name, *_ in schema:
            if kind == "table":
                digests[name] = _digest(cursor.execute(f'SELECT * FROM "{name}"').fetchall())
        return Content(ledger.read(cursor), ledger.transfer_names(cursor), digests)


def _digest(rows: list[tuple[object, ...]]) -> str:
    # Later versions of the format depend on reference counts.
    return hashlib.sha256(marshal.dumps(rows, 2)).hexdigest()


def find_errors(calls: Sequence[Call], calm_after: float) -> Iterator[str]:
    for call in calls:
        if any(text in call.error for text in _DAMAGE):
            yield f"wrong data: {call}"
        elif call.error.startswith(CRASHED):
            yield f"{CRASHED}: {call}"
        elif call.error and call.began > calm_after:
            yield f"error without a fault: {call}"


def find_stale(calls: Sequence[Call]) -> Iterator[str]:
    """Find reads that lack a write, although their node had reached its position."""
    saved = {(call.database, call.position): call.saved for call in calls if call.saved and call.position}
    for call in calls:
        expected = saved.get((call.database, call.position))
        if call.task == "read" and call.version and expected and call.version < expected:
            yield f"stale read: {call}, at the position of {expected}"


def find_lost(calls: Sequence[Call], content: Content) -> Iterator[str]:
    """Compare a database with all calls to it. A new edition replaces the writes to the earlier ones."""
    counts = Counter(content.names)
    for call in calls:
        if counts[call.name] > 1:
            yield f"saved twice: {call}"
        if call.outcome is Outcome.REFUSED and counts[call.name]:
            yield f"refused, but present: {call}"
        if call.saved is None or call.saved.edition < content.version.edition:
            continue
        if call.saved > content.version or (call.name and not counts[call.name]):
            yield f"lost: {call}"


def find_different(contents: Mapping[str, Content]) -> Iterator[str]:
    """Compare copies of one database. The keys describe them."""
    (first, expected), *others = contents.items()
    for other, content in others:
        if tables := {table for table, _ in expected.digests.items() ^ content.digests.items()}:
            yield f"copies differ: {first} and {other}, in {sorted(tables)}"
