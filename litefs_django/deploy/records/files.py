"""The files through which litefs_deploy, the site's node and the DNS service work together."""

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Self

from litefs_django.deploy.records.plan import Record
from litefs_django.deploy.this_site import here
from litefs_django.health.rules import Problem
from litefs_django.system.json_records import from_json

VARIABLE_PREFIX = "LITEFS_DNS_"
View = Mapping[str, Mapping[str, int]]  # one machine's verdicts, by domain and address


@dataclass(frozen=True, kw_only=True)
class _File:
    """A JSON file. Readers ignore unknown keys, because the machines may run different releases."""

    version: int = 1

    @classmethod
    def parse(cls, text: str | bytes) -> Self | None:
        """Return the content of this JSON text; None if it is not such a file."""
        try:
            return from_json(cls, json.loads(text))
        except ValueError, TypeError:
            return None

    def as_text(self) -> str:
        return json.dumps(asdict(self), sort_keys=True)


@dataclass(frozen=True, kw_only=True)
class Config(_File):
    """here.DNS_CONFIG, which only root and the service can read."""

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
    """A file that counts only for a few seconds, so that nobody acts on the last one of a dead process."""

    expires: float  # by this machine's monotonic clock

    @classmethod
    def read_from(cls, path: Path) -> Self | None:
        """Return the file's content; None if it is unreadable, invalid or expired."""
        try:
            found = cls.parse(path.read_bytes())
        except OSError:
            return None
        return found if found and time.monotonic() < found.expires else None

    def write_to(self, path: Path) -> None:
        """Replace the file atomically. All users may read it, because the node and the service have their own."""
        part = path.with_name(f".{path.name}")
        part.write_text(self.as_text())
        part.chmod(0o644)
        part.replace(path)


@dataclass(frozen=True, kw_only=True)
class Briefing(_Expiring):
    """here.DNS_BRIEFING, from the node to the service."""

    may_change: bool
    views: Mapping[str, View]  # of the other machines, by name


@dataclass(frozen=True, kw_only=True)
class State(_Expiring):
    """here.DNS_STATE, from the service to the node and the other machines."""

    view: View
    addresses: Sequence[str] = ()  # of all machines
    problems: Sequence[Problem] = ()
    # Only the machine that changes the records has these two.
    records: Mapping[str, Sequence[Record]] = field(default_factory=dict)  # by domain
    unsettled: Sequence[str] = ()  # see plan.unsettled


def may_change() -> bool:
    """Return True if this machine may change the records now."""
    briefing = Briefing.read_from(here.DNS_BRIEFING)
    return briefing is not None and briefing.may_change
