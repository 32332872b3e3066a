"""Positions of a node's databases, and their comparison."""

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """The last transaction of a database on one node, and the checksum of the database after it."""

    txid: int
    checksum: str

    @classmethod
    def parse(cls, text: str) -> Position:
        """Read LiteFS's format, '%016x/%016x'. Raise ValueError for anything else."""
        txid, _, checksum = text.strip().partition("/")
        if len(txid) != 16 or len(checksum) != 16:
            raise ValueError(f"{text!r} is not a LiteFS position")
        return cls(int(txid, 16), checksum)

    @property
    def is_deletion(self) -> bool:
        """True if the transaction has deleted the database, whose position LiteFS keeps (db.go, Drop)."""
        return self.checksum == "8000000000000000"

    def __str__(self) -> str:
        return f"{self.txid:016x}/{self.checksum}"


# By database name.
Positions = Mapping[str, Position]
Txids = Mapping[str, int]


class RecentPositions:
    """The positions after the last transactions of all databases. One thread adds them, and others may look.

    The last position of each database remains, however many transactions the others have.
    """

    def __init__(self, limit: int = 4096) -> None:
        self._limit = limit
        self._positions: OrderedDict[tuple[str, Position], None] = OrderedDict()
        self._last: dict[str, Position] = {}

    def add(self, database: str, position: Position) -> None:
        self._last[database] = position
        self._positions[database, position] = None
        if len(self._positions) > self._limit:
            self._positions.popitem(last=False)

    def has(self, database: str, position: Position) -> bool:
        return (database, position) in self._positions or self._last.get(database) == position


def parse_positions(texts: Mapping[str, str]) -> dict[str, Position]:
    """Read positions in LiteFS's format. Raise ValueError for anything else."""
    return {name: Position.parse(text) for name, text in texts.items()}


def format_positions(positions: Positions) -> dict[str, str]:
    """Return the positions in LiteFS's format."""
    return {name: str(position) for name, position in positions.items()}


def has_reached(positions: Positions, target: Positions) -> bool:
    """Return True if no database is behind `target`, or has another content at the same TXID."""
    for name, wanted in target.items():
        found = positions.get(name)
        if found is None:
            return False
        if found != wanted and found.txid <= wanted.txid:
            return False
    return True


def is_behind(one: Txids, other: Txids) -> bool:
    """Return True if `one` lacks transactions that `other` has, in any database."""
    return any(one.get(database, 0) < txid for database, txid in other.items())
