"""The status that a node's supervisor reports to commands and to other nodes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from litefs_django.backup.delays import Delays
from litefs_django.cluster.peers.control import ask, ask_node
from litefs_django.cluster.peers.peers import Peers
from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.cluster.replication.unreplicated import UnreplicatedTransactions
from litefs_django.health.rules import Problem
from litefs_django.ipc.overload import Overload
from litefs_django.system.errors import UPGRADE_HINT, SupervisorError
from litefs_django.system.json_records import from_json

HEARTBEAT_CHANNEL = "HEARTBEAT_URL"


@dataclass(frozen=True, slots=True, kw_only=True)
class UnplannedChange:
    """A node became the primary by a failover, or because the previous primary had a defect."""

    id: str  # unique in the cluster
    age: float  # seconds
    previous: str  # the name of the previous primary
    reason: str = ""  # its defect, like "disk full"; "" after a failover


@dataclass(frozen=True, slots=True, kw_only=True)
class SupervisorStatus:
    """A supervisor's answer to `status`. Other versions read the fields as JSON.

    A default stands for a field that a witness omits.
    """

    node: str = ""
    error: str = ""  # why the supervisor has not answered
    hangs: bool = False  # the error is a timeout
    version: str | None = None
    uptime: float | None = None  # seconds since the supervisor started
    time: float | None = None  # its clock, as Unix time
    stopping: bool = False
    problems: Sequence[Problem] = ()  # found on the node itself; their messages do not name it
    events: Sequence[tuple[float, str]] = ()  # the last lines of the log, with Unix times

    serves: bool = False  # LiteFS is mounted
    synced: bool = False  # LiteFS is the primary, or has been in sync with one since it started
    role: Literal["primary", "replica"] | None = None
    primary: str | None = None  # this node, or the one that it follows or last tried to follow
    generation: int | None = None  # grows with each mount; odd while LiteFS is down (ipc/node_file.py)
    restarts: int | None = None  # of LiteFS, within `uptime`
    primary_changes: int | None = None  # that this node has seen within `uptime`
    seconds_without_primary: float | None = None  # their sum within `uptime`
    unplanned_changes: Sequence[UnplannedChange] = ()  # the last ones that made this node the primary, oldest first

    lease: LeaseStatus | None = None  # None if the lease process does not answer
    synchronous_mode: str | None = None
    refuses_writes: bool = False  # this primary lacks the standby that its `synchronous_mode` requires
    is_chosen: bool = False  # an admin has made this node the primary
    hands_over_in: Mapping[str, float] = field(default_factory=dict)  # seconds until each better node may take over

    positions: Mapping[str, str] = field(default_factory=dict)  # by database, as "TXID/checksum"
    written_at: float | None = None  # when this node got its last transaction, as Unix time by its own clock
    free_space: int | None = None  # bytes on the disk of DATA_PATH; None if unknown
    wanted_space: int = 0  # bytes that should be free there (disk.py); 0 if unknown
    damaged: bool = False  # this node lacks an undamaged copy of a database
    unreplicated: Sequence[UnreplicatedTransactions] = ()
    backup: Mapping[str, Any] | None = None  # the content of backup/status_file.py
    backup_delays: Mapping[str, Delays] = field(default_factory=dict)  # by database, as this node has counted them

    application: int | None = None  # its process id while it runs
    migrating: bool = False
    held: bool = False  # a deploy keeps the server from answering
    # By node, this one included: a lasting fault of its server as seen from here, like "has not answered for 9 s".
    failing_servers: Mapping[str, str] = field(default_factory=dict)
    overload: Overload = field(default_factory=Overload)
    orphans_lock: str = ""  # the path of the lock that --on-primary commands of an earlier litefs_run still hold
    scheduled_runs: Mapping[str, float] = field(default_factory=dict)  # Unix time of each timer's last run here

    alerts: Mapping[str, Any] = field(default_factory=dict)  # what was sent (alerts/ledger.py); empty if they are off
    alert_errors: Mapping[str, str] = field(default_factory=dict)  # by channel, like "URLS[0]" or HEARTBEAT_CHANNEL


def ask_own_status(run_path: Path, timeout: float) -> SupervisorStatus:
    """Return the status of this node's supervisor; only an `error` if it does not answer."""
    try:
        return _read(ask(run_path, "status", timeout=timeout))
    except SupervisorError as error:
        return SupervisorStatus(error=str(error))


def ask_status(peers: Peers, name: str, timeout: float) -> SupervisorStatus:
    """Return the status of another node's supervisor; only an `error` if it does not answer."""
    try:
        return _read(ask_node(peers, name, "status", timeout=timeout))
    except SupervisorError as error:
        return SupervisorStatus(node=name, error=str(error))


def _read(content: Mapping[str, Any]) -> SupervisorStatus:
    try:
        return from_json(SupervisorStatus, content)
    except (ValueError, TypeError, LookupError, AttributeError) as error:
        raise SupervisorError(f"litefs_run has answered in the format of another version. {UPGRADE_HINT}") from error
