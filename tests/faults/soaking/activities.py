"""The work on one database at which a fault aims. Each function makes one attempt on a node that is the primary."""

import random
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

from tests.faults.soaking.clients import Announce
from tests.faults.soaking.judges import Call
from tests.faults.soaking.ledgers import SIZES, Ledgers
from tests.support.node import Node
from tests.support.project import ledger

MIGRATION = "migration"


@dataclass(frozen=True, slots=True)
class Attempt:
    ledgers: Ledgers
    node: Node
    database: str
    chance: random.Random
    announce: Announce

    def migrate(self) -> Call:
        return self.ledgers.command(self.node, "migrate", self.database, self.announce)

    def store_large_rows(self) -> Call:
        """Large rows cause checkpoints, which compete with readers for locks."""
        with self.ledgers.crowded(self.node, self.database):
            for _ in range(self.chance.randrange(6)):
                self._attach(1_000_000)
            return self._attach(self.chance.choice([1, 5, 5, 20]) * 1_000_000, self.announce)

    def shrink(self) -> Call:
        self._attach(3_000_000)
        self._attach(1)
        return self.ledgers.command(self.node, "shrink", self.database, self.announce)

    def import_file(self) -> Call:
        edition = next(self.ledgers.editions)
        file = self.ledgers.cluster.directory / f"edition{edition}.sqlite3"
        with closing(sqlite3.connect(file)) as connection, connection:
            connection.execute("PRAGMA synchronous = OFF")
            ledger.create(connection.cursor(), edition, SIZES[self.database] + self.chance.randrange(2_000_000))
        shutil.rmtree(self.node.data / "replaced", ignore_errors=True)  # earlier imports would fill the disk
        call = self.ledgers.command(self.node, "replace", self.database, self.announce, file=str(file), edition=edition)
        file.unlink()
        return call

    def delete(self) -> Call:
        """The next round creates the database again."""
        return self.ledgers.delete(self.node, self.database, self.announce)

    def recreate(self) -> Call:
        deletion = self.ledgers.delete(self.node, self.database)
        return deletion if deletion.error else self.ledgers.create(self.node, self.database, self.announce)

    def _attach(self, size: int, announce: Announce = None) -> Call:
        return self.ledgers.call(self.ledgers.idle[self.node], "attach", self.database, announce, size=size)


ACTIVITIES: dict[str, Callable[[Attempt], Call]] = {
    MIGRATION: Attempt.migrate,
    "large-rows": Attempt.store_large_rows,
    "shrink": Attempt.shrink,
    "import": Attempt.import_file,
    "deletion": Attempt.delete,
    "recreation": Attempt.recreate,
}
