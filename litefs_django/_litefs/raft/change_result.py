"""The lease process's answer to an admin's request for a change, which the supervisor repeats until it is decided."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Self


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
