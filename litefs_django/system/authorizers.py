"""Combines the authorizers of an SQLite connection. SQLite keeps only one, and cannot return it."""

import sqlite3
from collections.abc import Callable

Authorizer = Callable[..., int]

permanent: list[Authorizer] = []  # for all connections of this process


def set_authorizers(connection: sqlite3.Connection, *temporary: Authorizer) -> None:
    """Allow only what these and the permanent authorizers allow. This replaces the earlier temporary ones."""
    authorizers = [*permanent, *temporary]

    def authorize(*action: object) -> int:
        is_allowed = all(authorizer(*action) == sqlite3.SQLITE_OK for authorizer in authorizers)
        return sqlite3.SQLITE_OK if is_allowed else sqlite3.SQLITE_DENY

    connection.set_authorizer(authorize if authorizers else None)
