"""The lease process's answers to its supervisor: its status, and the result of an admin's change."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Self

from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.cluster.raft.rules.state import State
from litefs_django.system.json_records import from_json


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseStatus:
    """One node's view of the cluster. Other versions read the fields as JSON, and may not send those with a default."""

    leader: str | None  # of Raft
    term: int
    members: Sequence[str]
    reachable: Sequence[str]  # this node, and those that are connected to it
    left: float | None = None  # seconds until the lease expires
    votes: bool
    vote_status: str  # why the node votes or does not
    refused: Mapping[str, str] = field(default_factory=dict)  # why nodes must not connect, by name
    in_sync: InSync | None = None  # None if another node may have a newer record
    state: State
    layout: Layout = field(default_factory=Layout)
    local_lease: Mapping[str, Any] | None = None
    refusal: str = ""  # why this node cannot become the primary
    has_old_data: bool = False

    @property
    def holder(self) -> str | None:
        """Name of the node that holds the lease."""
        return self.state.lease.node if self.state.lease else None

    @property
    def successors(self) -> list[str]:
        """Names of the candidates that are not known to be behind."""
        behind = self.in_sync.out_of_sync_since if self.in_sync else {}
        return [name for name in self.layout.candidates if name not in behind]

    @classmethod
    def read(cls, content: Mapping[str, Any] | None) -> LeaseStatus | None:
        """Return the status that JSON contains. A supervisor sends {} if its lease process does not answer."""
        return from_json(cls, content) if content else None


class ChangeStatus(Enum):
    """The progress of a change. The values are the keys in the JSON."""

    REJECTED = "error"  # the change is impossible
    DONE = "done"  # a majority has stored it
    BLOCKED = "waiting"  # a node that it needs is not connected
    PENDING = "pending"  # a majority has not confirmed it yet


@dataclass(frozen=True, slots=True)
class ChangeResult:
    """The status of a change, with a message for the admin."""

    status: ChangeStatus
    message: str = ""

    def as_json(self) -> dict[str, str]:
        if self.status is ChangeStatus.PENDING:
            return {}
        return {self.status.value: self.message}

    @classmethod
    def from_json(cls, content: Mapping[str, str]) -> Self:
        for status in ChangeStatus:
            if status.value in content:
                return cls(status, content[status.value])
        return cls(ChangeStatus.PENDING)
