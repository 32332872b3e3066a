"""A project whose tables need SQL of its own, which a receiver of connection_created registers.

The environment variable LITEFS_TEST_RECEIVER names what the receiver does besides.
"""

import os
from typing import Any

from django.db.backends.signals import connection_created

from tests.mount.commands.own_sql import register
from tests.support.project.settings import *  # noqa: F403

_ALSO = os.environ.get("LITEFS_TEST_RECEIVER", "")


def _prepare(connection: Any, **kwargs: object) -> None:
    with connection.cursor() as cursor:
        cursor.execute("PRAGMA journal_mode = WAL")
        if _ALSO == "writes" and connection.connection.is_writable:
            cursor.execute("CREATE TABLE IF NOT EXISTS opened (at)")
            cursor.execute("INSERT INTO opened VALUES (datetime())")
    if _ALSO != "registers nothing":
        register(connection.connection)
    if _ALSO == "fails":
        raise RuntimeError("The receiver fails.")


connection_created.connect(_prepare)
