"""The positions of this node's databases, without a request to LiteFS while nothing is written."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from time import monotonic

from litefs_django._litefs.databases.positions import Position, Positions
from litefs_django._litefs.databases.transaction_files import file_name, history_contains
from litefs_django._litefs.system.paths import exists

# Seconds after which LiteFS is asked in any case.
_MAX_AGE = 10.0


class OwnPositions:
    """Caches the result of `ask`: LiteFS's positions, or None. For it, LiteFS also collects Go's memory statistics.

    LiteFS stores a transaction's file before it changes a position, and a snapshot removes all other files (v0.5.14,
    store.go: processLTXStreamFrame). So the files show whether the last answer is still true.
    """

    def __init__(self, data_path: Path, ask: Callable[[], Positions | None]) -> None:
        self._data_path = data_path
        self._ask = ask
        self._positions: Positions | None = None
        self._asked_at = 0.0

    def read(self) -> Positions | None:
        """Return the positions; None if LiteFS does not answer. Blocks."""
        if monotonic() > self._asked_at + _MAX_AGE or not self._is_current():
            self._asked_at = monotonic()
            self._positions = self._ask()
        return self._positions

    def _is_current(self) -> bool:
        if self._positions is None:
            return False
        try:
            if self._positions.keys() != set(os.listdir(self._data_path / "dbs")):
                return False
            return all(self._is_last(name, position) for name, position in self._positions.items())
        except OSError:
            return False

    def _is_last(self, database: str, position: Position) -> bool:
        following = self._data_path.joinpath("dbs", database, "ltx", file_name(position.txid + 1))
        return not exists(following) and history_contains(self._data_path, database, position)
