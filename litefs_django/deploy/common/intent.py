"""The record of an operation that changes a site's release or data (DESIGN.md, "The intent")."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django._litefs.system.json_records import from_json
from litefs_django.deploy.common.subcommands import word_for

_NOUNS = {
    "": "deploy",
    "--remove": "removal",
    "--recover": "recovery",
    "--change-secret": "change of the secret",
    "--swap": "replacement",
}


@dataclass(frozen=True, kw_only=True)
class Intent:
    """An operation. Each machine stores a copy, which all formats since 7 read. Releases are ids, or ""."""

    action: str = ""  # a key of SUBCOMMANDS; "" for a deploy
    values: Sequence[str] = ()  # of that subcommand
    generation: int = 0  # the one that a machine gets with the switch
    target: str
    previous: str = ""  # the release for a rollback, once the target has served
    last_good: str = ""  # the release that has served last
    earlier: str = ""  # the one before that
    others: Sequence[str] = ()  # releases that have not served, but may have migrated
    changes_data: bool = False  # True if the data changes before any machine switches
    moment: str = ""  # of a restore, with its date and its time zone
    undo_second: int = 0  # the Unix time of a second between the site's last write and that restore
    databases: Sequence[str] = ()  # the file names of those that it replaces
    copy: str = ""  # the directory with the databases from before a rollback
    copied_on: Sequence[str] = ()  # the machines that have been the primary in that rollback
    is_done: bool = False

    @property
    def removes_machines(self) -> bool:
        return self.action in ("--remove", "--recover")

    @property
    def goes_back(self) -> bool:
        return self.action in ("--rollback", "--restore")

    @property
    def has_good_target(self) -> bool:
        """True if the target's code has served before."""
        if self.removes_machines:
            return self.previous != self.last_good
        if self.action == "--swap":
            return True
        return self.goes_back and self.target in (self.last_good, self.earlier)

    @property
    def place_of_copy(self) -> str:
        return f"{self.copy} on {', or else on '.join(self.copied_on)}"

    @classmethod
    def parse(cls, text: str) -> Intent | None:
        return from_json(cls, json.loads(text)) if text else None


def as_unfinished(action: str, values: Sequence[str] = ()) -> Problem:
    noun = _NOUNS.get(action) or action.removeprefix("--")
    command = shlex.join(filter(None, ["manage.py", "litefs_deploy", word_for(action), *values]))
    return Rule.UNFINISHED.problem(f"A {noun} is unfinished.", fix=f"To finish it, run on your computer: {command}")
