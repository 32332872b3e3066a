"""Tables in which each read shows whether it is right. The functions take a cursor of Django or of sqlite3.

All tables have the same columns, so SQLite cannot notice that it reads the wrong one. Each row names its table, and has
a checksum. A *transfer* adds one to an account in both ACCOUNTS, and a row to JOURNAL, so all three have the same
*total*. A ledger that replaces another has a higher *edition*.
"""

import random
import time
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

ACCOUNTS = ("ledger_debit", "ledger_credit")
JOURNAL = "ledger_journal"
ATTACHMENTS = "ledger_attachment"
SMALL_TABLES = (*ACCOUNTS, JOURNAL)
TABLES = (*SMALL_TABLES, ATTACHMENTS)

_ACCOUNT_IDS = range(6)
_PADDING = 9000  # bytes in an account at most, so that transfers allocate and free pages


class WrongData(Exception):
    """A query has returned rows that no transaction has left."""


class Version(NamedTuple):
    edition: int
    total: int


class Row(NamedTuple):
    id: int
    home: str
    edition: int
    amount: int
    content: bytes

    def checksum(self) -> int:
        return zlib.crc32(self.content, zlib.crc32(repr(self[:-1]).encode()))


def create(cursor: Any, edition: int, size: int) -> Version:
    """Create the tables, with an attachment of `size` bytes."""
    for table in TABLES:
        cursor.execute(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, home, edition, amount, content, checksum)")
    for table in ACCOUNTS:
        for id in _ACCOUNT_IDS:
            _save(cursor, Row(id, table, edition, 0, b""))
    _save(cursor, Row(0, JOURNAL, edition, 0, b""))
    _save(cursor, Row(0, ATTACHMENTS, edition, 0, random.randbytes(size)))
    return Version(edition, 0)


def transfer(cursor: Any, name: str, size: int = 0) -> Version:
    """Call this in a transaction. With a `size`, it also replaces the second attachment."""
    edition, total = read(cursor, SMALL_TABLES)
    for table in ACCOUNTS:
        cursor.execute(f"{_select(table)} WHERE id = {random.choice(_ACCOUNT_IDS)}")
        row = _checked(*cursor.fetchall()[0])
        _save(cursor, row._replace(amount=row.amount + 1, content=random.randbytes(random.randrange(_PADDING))))
    _save(cursor, Row(total + 1, JOURNAL, edition, total + 1, name.encode()))
    if size:
        _save(cursor, Row(1, ATTACHMENTS, edition, 0, random.randbytes(size)))
    return Version(edition, total + 1)


def read(cursor: Any, tables: Sequence[str] = TABLES, hold: float = 0.0) -> Version:
    """Read these tables in one statement, which stays open for `hold` seconds. Raise WrongData."""
    last_entry = f"{_select(JOURNAL)} WHERE id = (SELECT max(id) FROM {JOURNAL})"
    cursor.execute(" UNION ALL ".join(last_entry if table == JOURNAL else _select(table) for table in tables))
    time.sleep(hold)
    rows = [_checked(*values) for values in cursor.fetchall()]
    if empty := set(tables) - {row.home for row in rows}:
        raise WrongData(f"no rows in {sorted(empty)}")
    editions = {row.edition for row in rows}
    if len(editions) > 1:
        raise WrongData(f"rows of the editions {sorted(editions)}")
    totals = {table: sum(row.amount for row in rows if row.home == table) for table in tables if table != ATTACHMENTS}
    if len(set(totals.values())) > 1:
        raise WrongData(f"part of a transaction, with the totals {totals}")
    return Version(editions.pop(), max(totals.values()))


def transfer_names(cursor: Any) -> list[str]:
    cursor.execute(f"{_select(JOURNAL)} WHERE id > 0")
    return [_checked(*values).content.decode() for values in cursor.fetchall()]


def check_integrity(cursor: Any) -> None:
    cursor.execute("PRAGMA integrity_check(3)")
    messages = [message for (message,) in cursor.fetchall()]
    if messages != ["ok"]:
        raise WrongData(f"integrity_check reports {messages}")


def _select(table: str) -> str:
    return f"SELECT '{table}', checksum, {', '.join(Row._fields)} FROM {table}"


def _save(cursor: Any, row: Row) -> None:
    columns = ", ".join(Row._fields)
    cursor.execute(f"REPLACE INTO {row.home} ({columns}, checksum) VALUES (?, ?, ?, ?, ?, ?)", [*row, row.checksum()])


def _checked(table: str, checksum: int, *values: Any) -> Row:
    row = Row(*values)
    if row.home != table:
        raise WrongData(f"a row of another table in {table}: {row.home!r:.50}")
    if not isinstance(values[-1], bytes) or row.checksum() != checksum:
        raise WrongData(f"a wrong checksum in row {row.id} of {table}")
    return row
