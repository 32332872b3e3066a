"""The results of a diagnosis: lines of litefs_check, and the state of a node and of the lease."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from typing import Literal

from litefs_django.litefs.positions import Position

Role = Literal["primary", "replica", "witness"]
Level = Literal["ok", "warning", "error"]


class RoleReason(Enum):
    """The reason why a node is the primary, a standby or another replica. Its name is a label of a metric."""

    FIXED = "it is the fixed PRIMARY"
    CHOSEN = "an admin has chosen it"
    HIGH_PRIORITY = "it has a high PRIORITY"
    NONE_BETTER = "no other node would write much faster"
    NONE_NEARER = "no other replica is clearly nearer"
    STANDS_IN = "it has the role until a better node is ready"
    NEXT_PRIMARY = "it is preferred as the primary"
    ONLY_READS = "its PRIORITY is 0"
    NOT_READY = "it cannot take over now"
    LOW_PRIORITY = "a standby has a higher PRIORITY"
    FARTHER = "a standby is nearer"
    NOT_NEEDED = "no further standby is needed"

    def __str__(self) -> str:
        return self.value


@dataclass(frozen=True, slots=True)
class Finding:
    """A line of litefs_check: the state of one thing, and the fix if it is not "ok"."""

    level: Level
    subject: str
    message: str
    hint: str = ""
    id: str = ""  # of a system check
    rule: str = ""  # the id of a Problem


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """State of one node. Unknown values are None.

    - `error`: the reason if the node does not answer, otherwise ""
    - `primary`: the node that a replica follows
    - `lag`: seconds since the primary's last message; None if there never was one
    - `positions`: the last transaction of each database, by file name
    - `free_space`: bytes left for DATA_PATH
    - `uptime`: seconds since litefs_run started
    - `restarts`: how often LiteFS was restarted since then
    - `version`: of litefs_django
    - `written_at`: when the node received its last transaction
    - `is_in_sync`: True if the node follows the primary closely, or is the primary; None if unknown
    - `out_of_sync_since`: time since which it has not been in sync; None if it is
    - `distance`: seconds of a round trip from the primary; None for the primary, and if unknown
    - `reason`: why the node has its role; None if unknown

    `cluster_status()` returns `free_space` to `written_at` for all nodes under litefs_run.
    """

    name: str
    role: Role | None = None
    error: str = ""
    primary: str | None = None
    is_candidate: bool | None = None
    cluster_id: str | None = None
    lag: float | None = None
    positions: Mapping[str, Position] = field(default_factory=dict)
    free_space: int | None = None
    uptime: float | None = None
    restarts: int | None = None
    version: str | None = None
    written_at: datetime | None = None
    is_in_sync: bool | None = None
    out_of_sync_since: datetime | None = None
    distance: float | None = None
    reason: RoleReason | None = None

    @property
    def is_primary(self) -> bool:
        return self.role == "primary"


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """The Raft lease as this node sees it. Its holder is the primary, or is becoming the primary.

    `expires_in` is in seconds: 0 if the lease has expired, None if no node holds it. `voters` maps the name of each
    voting node to True if this node is connected to it. `vote_status` is `votes` as a sentence, with the reason.
    """

    holder: str | None
    expires_in: float | None
    term: int
    leader: str | None
    voters: Mapping[str, bool]
    votes: bool
    vote_status: str
