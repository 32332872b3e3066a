"""The record of an operation that changes a site's release or data (DESIGN.md, "The intent")."""

import json
import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum

from litefs_django.health.rules import Problem, Rule
from litefs_django.system.json_records import from_json

DEPLOY = "deploy"  # the command without a subcommand; users never type this word

# Messages call any other operation by its word.
_NOUNS = {
    "remove": "removal",
    "abandon-lost": "run of abandon-lost",
    "change-cluster-secret": "change of the secret",
    "replace": "replacement",
    "send-secrets": "change of the variables",
}


@dataclass(frozen=True, kw_only=True)
class Origin:
    """The checkout from which a release was deployed."""

    commit: str = ""  # "" without git
    has_changes: bool = False  # True if the files differed from that commit
    changed: Sequence[str] = ()  # the first few of these that git tracks
    added: Sequence[str] = ()  # the first few that it does not


class Outcome(StrEnum):
    SERVED = "served"
    FAILED = "failed"
    UNFINISHED = "unfinished"


@dataclass(frozen=True, kw_only=True)
class Entry:
    """An operation in the list of `litefs_deploy releases`."""

    action: str
    target: str
    origin: Origin | None
    began_at: int  # a Unix time
    outcome: Outcome


@dataclass(frozen=True, kw_only=True)
class Intent:
    """An operation. Each machine stores a copy. Releases are ids, or ""."""

    action: str = DEPLOY  # the word of a subcommand
    values: Sequence[str] = ()  # of that subcommand
    generation: int = 0  # the one that a machine gets with the switch
    target: str
    previous: str = ""  # the release for a rollback, once the target has served
    last_good: str = ""  # the release that has served last
    earlier: str = ""  # the one before that
    others: Sequence[str] = ()  # releases that have not served, but may have migrated
    changes_data: bool = False  # True if the data changes before any machine switches
    moment: str = ""  # of a restore, with its date and its time zone; or the name of its copy
    undo_second: int = 0  # the Unix time of a second between the site's last write and that restore
    databases: Sequence[str] = ()  # the file names of those that it replaces
    copy: str = ""  # the directory with the databases from before a rollback
    copied_on: Sequence[str] = ()  # the machines that have been the primary in that rollback
    is_done: bool = False
    origin: Origin | None = None  # of the target; None until a switch has looked it up
    began_at: int | None = None  # a Unix time; None if the operation gets no entry
    entries: Sequence[Entry] = ()  # of the operations before this one, oldest first
    known: Sequence[str] = ()  # the digests of the last deploy's warnings (repetitions.py)

    @property
    def removes_machines(self) -> bool:
        return self.action in ("remove", "abandon-lost")

    @property
    def goes_back(self) -> bool:
        return self.action in ("rollback", "restore")

    @property
    def has_good_target(self) -> bool:
        """True if the target's code has served before."""
        if self.removes_machines:
            # A removal keeps the deployed code. If that has not served, its way back is the last good release.
            return self.previous != self.last_good
        if self.action in ("replace", "send-secrets"):
            return True
        return self.goes_back and self.target in (self.last_good, self.earlier)

    @property
    def switch_arguments(self) -> tuple[str, str, str]:
        """The arguments for the functions of machine.sh that switch a machine."""
        return self.target, self.previous, str(self.generation)

    @property
    def place_of_copy(self) -> str:
        return f"{self.copy} on {', or else on '.join(self.copied_on)}"

    def find_origin(self, release: str) -> Origin | None:
        """Return the last checkout that has deployed this release. Several commits can have the same files."""
        operations: list[Intent | Entry] = [self, *reversed(self.entries)]
        return next((each.origin for each in operations if each.target == release and each.origin), None)

    @classmethod
    def parse(cls, text: str) -> Intent | None:
        """Return the intent in a machine's file, or None if the file is empty."""
        return from_json(cls, json.loads(text)) if text else None

    def as_json(self) -> str:
        """Return the content of that file."""
        return json.dumps(asdict(self))


def as_unfinished(action: str, values: Sequence[str] = (), options: Sequence[str] | None = None) -> Problem:
    """Return the problem that an operation has not ended. Its fix is the command that finishes it.

    `options` choose the deployment in that command. They are None on a machine, which does not store them.
    """
    noun = _NOUNS.get(action, action)
    arguments = [] if action == DEPLOY else [action, *values]
    command = shlex.join(["manage.py", "litefs_deploy", *(options or ()), *arguments])
    reminder = " (add --deployment NAME unless this site is production)" if options is None else ""
    fix = f"To finish it, run on your computer{reminder}: {command}"
    return Rule.UNFINISHED.problem(f"A {noun} is unfinished.", fix=fix)
