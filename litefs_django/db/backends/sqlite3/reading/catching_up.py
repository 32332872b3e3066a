"""Makes a command or a script on a replica read what the primary has, or fail.

Its first query waits until this node has reached the primary's positions. So does each query that begins more than
FRESH_FOR later, because a shell or a worker can outlive the node's connection to the cluster.

Servers are exempt, since the middleware decides what a replica may read. So are the loading of the site and the
commands of this app, which start and repair a node, and get the data out of a cluster without a primary.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.signals import request_started
from django.db.utils import OperationalError
from django.dispatch import receiver

from litefs_django.conf import site_conf
from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.db import loading
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind, classify_sql
from litefs_django.ipc.supervised import is_supervised
from litefs_django.litefs.positions import Positions, has_reached
from litefs_django.system.errors import LiteFSError

if TYPE_CHECKING:
    from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
    from litefs_django.litefs.api import LiteFSClient

# Seconds.
FRESH_FOR = 1.0
_PAUSE = 0.005  # between two checks of this node's positions
_RETRY_PAUSE = 0.1  # before the primary is asked again

# Returns True while any connection of this process reads from the database's node.
IsReading = Callable[["DatabaseFile"], bool]

_next_check = -math.inf  # in time.monotonic()


class _NotCurrent(Exception):
    """This node may lack transactions. The argument is the reason."""


@receiver(request_started)
def _exempt_process(**kwargs: object) -> None:
    """Let this process read the node's copy as it is."""
    global _next_check
    _next_check = math.inf


def is_exempt() -> bool:
    """Return True in a server, and in the commands of this app."""
    if _next_check < math.inf:
        is_own_command = len(sys.argv) > 1 and sys.argv[1].startswith("litefs_")
        if is_own_command or is_supervised() or site_conf.is_test_run():
            _exempt_process()
    return _next_check == math.inf


def wait_if_due(connection: Any, sql: str, is_reading: IsReading) -> None:
    """Call this before each statement of a read-only connection. Raise OperationalError if the data may be old."""
    global _next_check
    if time.monotonic() < _next_check:
        return
    if not is_exempt() and _must_be_current(connection, sql):
        _wait(connection.database_file, is_reading)
        # Another thread may have exempted the process meanwhile.
        _next_check = max(_next_check, time.monotonic() + FRESH_FOR)


def _must_be_current(connection: Any, sql: str) -> bool:
    file = connection.database_file
    # Only litefs_run has the relays, through which a node asks the primary.
    if connection.role.generation is None or len(file.settings.cluster.data_nodes) < 2:
        return False
    # The shared directories ask the primary themselves.
    if file.path.name == DIRECTORIES_DATABASE.name:
        return False
    # A transaction keeps the data of its beginning.
    if connection.in_transaction or not connection.setup.is_complete:
        return False
    if classify_sql(sql) in (StatementKind.DML, StatementKind.WRITE):  # these raise NotPrimaryError
        return False
    return apps.ready and not loading.is_loading()


def _wait(file: DatabaseFile, is_reading: IsReading) -> None:
    """Return once this node is current, or the primary. Wait for as long as a request waits for a primary."""
    timeout = file.settings.forwarding_timeout
    deadline = time.monotonic() + timeout
    while True:
        try:
            if not file.is_primary():
                _catch_up(file, deadline, is_reading)
            return
        except (_NotCurrent, LiteFSError) as error:
            if time.monotonic() > deadline or file.node_file.seconds_without_primary() >= timeout:
                raise OperationalError(
                    f"Database {file.alias!r} may be out of date on node {file.settings.cluster.this_name!r}, so it "
                    f"was not read. {error} Run this on the primary. To read this node's copy as it is, use manage.py "
                    "dbshell or litefs_export."
                ) from None
        time.sleep(_RETRY_PAUSE)


def _catch_up(file: DatabaseFile, deadline: float, is_reading: IsReading) -> None:
    """Wait for the transactions that the primary has now. Raise _NotCurrent or LiteFSError."""
    from litefs_django.cluster.peers.peers import peers_from_settings  # needs Linux

    if is_reading(file):
        # LiteFS would wait for that read, as in a loop over iterator(), even before it connects to a new primary.
        # MAX_REPLICATION_WAIT limits the read's age.
        if not file.node_file.holder():
            raise _NotCurrent("No primary is known.")
        return

    cluster = file.settings.cluster
    peers = peers_from_settings(file.settings)
    name = file.mount.primary_name()
    if name is None or name not in peers.urls:
        raise _NotCurrent("No primary is known.")
    primary = peers.client(name)
    wanted = _ask_primary(primary, name)
    local = peers.client(cluster.this_name)
    while not has_reached(positions := local.positions(), wanted):
        if time.monotonic() > deadline or file.mount.primary_name() != name:
            raise _NotCurrent(f"The node has not caught up with the primary, {name!r}.")
        time.sleep(_PAUSE)
    # A former primary can be ahead, until LiteFS replaces its databases.
    shared = {database: positions[database] for database in wanted}
    if shared != wanted and not has_reached(_ask_primary(primary, name), shared):
        raise _NotCurrent(f"The node has transactions that the primary, {name!r}, lacks.")


def _ask_primary(client: LiteFSClient, name: str) -> Positions:
    positions = client.positions()
    if not client.info().is_primary:
        raise _NotCurrent(f"{name!r} is no longer the primary.")
    return positions
