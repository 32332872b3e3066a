"""Sends a replica's first copy through the primary's supervisor, because no server starts before that copy ends.

The supervisor passes each change on to its own process for the shared directories. A request's attachment is one line
of JSON, followed by the change's data:

    ["01799177964000000000-9f2c41d07be3a658", "media", "add_part", ["0c1d77e49f2c41d07be3a658", 0]]
    ...

The result is {"applied": [TXID, seconds until the next sweep]}, or {"errno": 17}. It is null if the primary has no such
process, as while the nodes get the setting one after the other. Its server then takes the change.
"""

import errno
import json
from collections.abc import Mapping, Sequence
from typing import Any

from django.db import DatabaseError

from litefs_django import node
from litefs_django.cluster.peers.control import ControlServer, ProgressCallback, ask_node
from litefs_django.conf import site_conf
from litefs_django.db.backends.sqlite3.error_handling import DiskFull
from litefs_django.directories import calls, database, replica
from litefs_django.directories.tree import as_error
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.ipc import shared_mounts
from litefs_django.system.errors import MountError, SupervisorError


def send(call: str, directory: str, name: str, arguments: Sequence[Any], data: bytes) -> calls.AppliedChange:
    """Make one attempt to run a change on the primary. Raise the change's OSError, or DatabaseError to try again."""
    primary = node.primary()
    if primary is None:
        raise DatabaseError("There is no primary.")
    attachment = json.dumps([call, directory, name, arguments]).encode() + b"\n" + data
    try:
        result = ask_node(
            replica.peers(), primary.name, "change_files", timeout=shared_mounts.CHANGE_TIMEOUT, attachment=attachment
        )
    except SupervisorError as error:
        raise CommitOutcomeUnknown(str(error), database.ALIAS) from error
    if result is None:
        return calls.send_to_server(call, directory, name, arguments, data)
    if "errno" in result:
        raise as_error(result["errno"])
    outcome = calls.AppliedChange(*result["applied"])
    # Otherwise, the store would soon ask the primary's server for the change, and wait for that in vain.
    replica.wait_for_replication(outcome.txid)
    return outcome


def listen() -> None:
    """Accept changes from this node's supervisor, in a thread. Raise OSError."""
    directory = site_conf.get_settings().run_path / shared_mounts.CONTROL_DIRECTORY
    directory.mkdir(0o700, exist_ok=True)
    ControlServer(directory, {"change_files": _apply})


def _apply(request: Mapping[str, Any], report: ProgressCallback) -> dict[str, Any]:
    line, _, data = request["attachment"].partition(b"\n")
    call, directory, name, arguments = json.loads(line)
    try:
        return {"applied": calls.apply(call, directory, name, arguments, data)}
    except (DatabaseError, MountError) as error:
        if isinstance(error.__cause__, DiskFull):
            return {"errno": errno.ENOSPC}
        raise SupervisorError(str(error)) from error
    except OSError as error:
        return {"errno": error.errno or errno.EIO}
