import sqlite3
from contextlib import closing
from pathlib import Path

from litefs_django.db.backends.sqlite3.writing.large_transactions import extend
from tests.support.interrupts import Interrupter


def test_an_interrupted_extension_leaves_no_lock(tmp_path: Path) -> None:
    """A cursor with an unfetched row keeps its read lock after ROLLBACK, and a traceback can keep the cursor."""
    path = tmp_path / "db.sqlite3"
    interrupter = Interrupter(TimeoutError, depth=2)
    with closing(sqlite3.connect(path)) as connection, closing(sqlite3.connect(path, timeout=0)) as other:
        connection.execute("CREATE TABLE note (text)")
        for _ in interrupter.points():
            connection.execute("BEGIN")
            interrupter.run(lambda: extend(connection, 10))
            connection.execute("ROLLBACK")
            with interrupter.naming_the_point():
                other.execute("BEGIN EXCLUSIVE")
                other.execute("ROLLBACK")
    assert interrupter.count > 5
