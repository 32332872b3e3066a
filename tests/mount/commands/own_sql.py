"""Collations and a function that a site registers on its connections."""

import sqlite3


def _compare(one: str, other: str) -> int:
    return (one.casefold() > other.casefold()) - (one.casefold() < other.casefold())


def register(connection: sqlite3.Connection) -> None:
    connection.create_collation("swedish", _compare)
    connection.create_collation("NOCASE", _compare)  # SQLite's own knows only ASCII
    connection.create_function("initial", 1, lambda name: name[:1], deterministic=True)
