"""The files through which litefs_deploy, the site's node and the DNS service work together."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Self

from litefs_django._litefs.health.rules import Problem
from litefs_django._litefs.system.json_records import from_json
from litefs_django.deploy import layout
from litefs_django.deploy.records.plan import Record

VARIABLE_PREFIX = "LITEFS_DNS_"
View = Mapping[str, Mapping[str, int]]  # one machine's verdicts, by domain and address


@dataclass(frozen=True, kw_only=True)
class _File:
    version: int = 1

    @classmethod
    def parse(cls, text: str | bytes) -> Self | None:
        """Return None for a text that is not such a file."""
        try:
            return from_json(cls, json.loads(text))
        except (ValueError, TypeError):
            return None

    def as_text(self) -> str:
        return json.dumps(asdict(self), sort_keys=True)


@dataclass(frozen=True, kw_only=True)
class Config(_File):
    """layout.DNS_CONFIG, which only root and the service can read."""

    provider: str
    options: Mapping[str, str] = field(repr=False)  # of dns-lexicon, like "auth_token"
    ttl: int
    zones: Mapping[str, str]  # by domain; only those whose records the owner has handed over
    machines: Mapping[str, Sequence[str]]  # the addresses for visitors
    former: Sequence[str] = ()  # the addresses of machines that were replaced or removed
    node: str = ""
    serial: int = 0  # grows with each change


@dataclass(frozen=True, kw_only=True)
class _Expiring(_File):
    """A file that all users of the machine can read. `expires` is a value of this machine's monotonic clock."""

    expires: float

    @classmethod
    def read_from(cls, path: Path) -> Self | None:
        """Return None if the file is unreadable, invalid or expired."""
        try:
            found = cls.parse(path.read_bytes())
        except OSError:
            return None
        return found if found and time.monotonic() < found.expires else None

    def write_to(self, path: Path) -> None:
        part = path.with_name(f".{path.name}")
        part.write_text(self.as_text())
        part.chmod(0o644)
        part.replace(path)


@dataclass(frozen=True, kw_only=True)
class Briefing(_Expiring):
    """layout.DNS_BRIEFING, from the node to the service. `views` are those of the other machines, by name."""

    may_change: bool
    views: Mapping[str, View]


@dataclass(frozen=True, kw_only=True)
class State(_Expiring):
    """layout.DNS_STATE, from the service. Only the machine that changes the records has `records` and `unsettled`."""

    view: View
    addresses: Sequence[str] = ()  # of all machines
    problems: Sequence[Problem] = ()
    records: Mapping[str, Sequence[Record]] = field(default_factory=dict)  # by domain
    unsettled: Sequence[str] = ()


def may_change() -> bool:
    """Return True if this machine may change the records now."""
    briefing = Briefing.read_from(layout.DNS_BRIEFING)
    return briefing is not None and briefing.may_change
