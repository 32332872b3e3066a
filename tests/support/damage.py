"""Ways to damage a node's copy of a database, and waits for its repair."""

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.support.cluster import Cluster
from tests.support.health import problems
from tests.support.node import DATABASE, Node

# The page of the table `cold` in a database that begins with TABLES. No later transaction changes it.
_COLD_PAGE = 4096
TABLES = (
    "PRAGMA journal_mode = WAL",
    "CREATE TABLE cold (value)",
    "CREATE TABLE t (value)",
    "INSERT INTO cold VALUES ('unchanged')",
    "INSERT INTO t VALUES (0)",
)


def execute(database: Path, *statements: str) -> list[object]:
    """Run statements with plain SQLite. Return the first column of the last one."""
    with closing(sqlite3.connect(database, isolation_level=None, timeout=30)) as connection:
        return [row[0] for row in [connection.execute(sql).fetchall() for sql in statements][-1]]


def flip(file: Path, offset: int) -> None:
    with file.open("r+b") as opened:
        (byte,) = os.pread(opened.fileno(), 1, offset)
        os.pwrite(opened.fileno(), bytes([byte ^ 0x10]), offset)


def last_ltx(directory: Path) -> Path:
    return max((directory / "ltx").glob("*.ltx"))


# Each function takes DATA_PATH/dbs/NAME.
DAMAGE: dict[str, Callable[[Path], object]] = {
    "flipped byte": lambda directory: flip(directory / "database", _COLD_PAGE + 4090),
    "truncated file": lambda directory: os.truncate(directory / "database", _COLD_PAGE),
    "missing file": lambda directory: (directory / "database").unlink(),
    "invalid header": lambda directory: flip(directory / "database", 0),
    "page size 0": lambda directory: flip(directory / "database", 16),
    "empty transaction": lambda directory: os.truncate(last_ltx(directory), 0),
}


def files(node: Node, name: str = DATABASE) -> Path:
    return node.data / "dbs" / name


def start_with_tables(cluster: Cluster) -> Node:
    """Start a cluster that has no database, and create TABLES. Return the primary."""
    cluster.start()
    execute(cluster.primary.database(), *TABLES)
    cluster.wait_equal()
    return cluster.primary


@contextmanager
def healing(node: Node) -> Iterator[None]:
    """After the block, wait until the node has put its database aside, and serves an undamaged copy."""
    inode = files(node).stat().st_ino
    yield
    node.wait_for(lambda: (node.data / "damaged" / DATABASE).stat().st_ino == inode, "the database is put aside")
    node.wait_for(lambda: node.status().get("damaged") is False and node.is_up(), "LiteFS is up with a new copy")
    assert node.found("copied the databases from the primary")
    assert node.query("SELECT value FROM cold") == [["unchanged"]]


def wait_for_obstacle(node: Node, text: str) -> None:
    """Wait until the log and litefs_status say why the node cannot heal, with the fix."""
    logged = node.wait_for_line(f"cannot replace the damaged database: {text}")
    assert logged[logged.index(text) :] in problems(node)


def commit_damaged_frames(node: Node) -> None:
    """Commit a transaction that LiteFS ignores. Another connection must be open, so that the WAL remains."""
    with closing(sqlite3.connect(node.database(), isolation_level=None)) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS ignored (content)")
        position = node.position()
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        connection.execute("PRAGMA cache_size = 10")
        connection.execute("BEGIN")
        connection.execute("INSERT INTO ignored SELECT randomblob(200000)")
        with (node.data / "dbs" / DATABASE / "wal").open("r+b") as wal:
            wal.seek(100_000)
            wal.write(bytes(100))
        connection.execute("COMMIT")
    assert node.position() == position
