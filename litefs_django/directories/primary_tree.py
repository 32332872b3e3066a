"""Reads a shared directory from the primary's copy, through the primary's server."""

import base64
import threading
from collections.abc import Sequence
from typing import Any

from litefs_django import node
from litefs_django.directories import database
from litefs_django.directories.tree import Tree
from litefs_django.forwarding import function_calls
from litefs_django.system.threads import run_in_thread

_TIMEOUT = 2.0  # seconds; the call itself would wait for the next primary

# Each call takes one of the primary's threads, and memory here.
_calls = threading.BoundedSemaphore(4)


class NoAnswer(Exception):
    """There is no primary, or its server does not respond."""


class PrimaryTree(Tree):
    """A directory whose queries run on the primary. All methods raise NoAnswer."""

    query_error = NoAnswer

    def __init__(self, directory: str) -> None:
        super().__init__(None, directory)

    def rows(self, sql: str, *values: object) -> list[Any]:
        if node.primary() is None:
            raise NoAnswer("there is no primary")
        try:
            rows = run_in_thread(lambda: _call(sql, values)).result(_TIMEOUT)
        except Exception as error:  # a call raises whatever the primary has raised
            raise NoAnswer(repr(error)) from error
        return [tuple(map(_from_json, row)) for row in rows]


def is_answering() -> bool:
    try:
        PrimaryTree("").rows("SELECT 1")
    except NoAnswer:
        return False
    return True


def _call(sql: str, values: Sequence[object]) -> Any:
    from litefs_django.forwarding import function_caller  # a primary never needs its memory

    if not _calls.acquire(timeout=_TIMEOUT):
        raise TimeoutError
    try:
        return function_caller.call(_REMOTE_NAME, [sql, values], {}, catches_up=False)
    finally:
        _calls.release()


def read_rows(sql: str, values: Sequence[object]) -> list[list[Any]]:
    """Run a replica's query. Replicas call this function by its dotted path."""
    with database.connected() as connection, connection.cursor() as cursor:
        return [list(map(_to_json, row)) for row in Tree(cursor, "").rows(sql, *values)]


_REMOTE_NAME = function_calls.register(read_rows)


def _to_json(value: object) -> object:
    return {"base64": base64.b64encode(value).decode()} if isinstance(value, bytes) else value


def _from_json(value: object) -> object:
    return base64.b64decode(value["base64"]) if isinstance(value, dict) else value
