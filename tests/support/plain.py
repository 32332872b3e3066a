"""Plain SQLite files, as in a project without LiteFS."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.cluster import Cluster
from tests.support.node import DATABASE, Node


def make_file(path: Path, *names: str, size: int = 0, before: str = "", after: str = "") -> Path:
    """Create a database whose table `t` has these names, and at least `size` bytes.

    `before` and `after` are SQL to run before the table is created and after it is filled. They may use REGEXP.
    """
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.create_function("REGEXP", 2, lambda pattern, text: 1, deterministic=True)
        connection.executescript(before)
        connection.executescript("CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT, filler BLOB)")
        connection.executescript("CREATE INDEX t_name ON t (name)")
        connection.execute("BEGIN")
        connection.executemany("INSERT INTO t (name) VALUES (?)", ((name,) for name in names))
        connection.executemany("INSERT INTO t (filler) VALUES (randomblob(?))", [(8000,)] * (size // 8000))
        connection.execute("COMMIT")
        connection.executescript(after)
    return path


def select(path: Path, sql: str) -> list[Any]:
    """Return the values of a query with one column."""
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=20)) as connection:
        return [value for (value,) in connection.execute(sql)]


def names_in(path: Path) -> list[str]:
    """Return the names in table `t` of a database, which must be undamaged."""
    assert select(path, "PRAGMA integrity_check") == ["ok"]
    return select(path, "SELECT name FROM t WHERE name IS NOT NULL ORDER BY id")


def names_on(node: Node, name: str = DATABASE) -> list[str]:
    return names_in(node.database(name))


def write(node: Node, sql: str, name: str = DATABASE) -> None:
    """Run a statement on the node's mount without the backend."""
    with closing(sqlite3.connect(node.database(name), isolation_level=None, timeout=20)) as connection:
        connection.execute(sql)


def names_everywhere(cluster: Cluster) -> list[str]:
    """Wait for replication, and return the names. All nodes must run, and have the same."""
    cluster.wait_equal()
    first, *others = map(names_on, cluster.nodes)
    assert others == [first] * len(others)
    return first


def tables(node: Node) -> set[str]:
    """Return the names of all tables and indexes."""
    return set(select(node.database(), "SELECT name FROM sqlite_master"))


def damage_index(path: Path, table: str = "t") -> None:
    """Make the index on the table's names disagree with the rows."""
    change = f"UPDATE sqlite_master SET sql = 'CREATE INDEX {table}_name ON {table} (id)' WHERE name = '{table}_name'"
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(f"PRAGMA writable_schema = ON; {change}")
