"""The one right answer to a finding, as data. A hint prints its lines, and a first deploy writes them."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, kw_only=True)
class Fix:
    """Additions to LITEFS_DEPLOY, and lines of settings. Paths are relative to manage.py."""

    shared_directories: Sequence[str] = ()
    directories: Sequence[str] = ()
    include: Sequence[str] = ()
    workers: Sequence[str] = ()
    schedule: Mapping[str, str] = field(default_factory=dict)
    settings: Sequence[str] = ()  # lines of Python for the end of the machines' settings

    @classmethod
    def combine(cls, fixes: Iterable[Fix]) -> Fix:
        """Return one fix that does the work of all, without duplicates."""
        every = list(fixes)
        return cls(
            shared_directories=sorted({name for fix in every for name in fix.shared_directories}),
            directories=sorted({name for fix in every for name in fix.directories}),
            include=sorted({name for fix in every for name in fix.include}),
            workers=list(dict.fromkeys(command for fix in every for command in fix.workers)),
            schedule={command: when for fix in every for command, when in fix.schedule.items()},
            settings=list(dict.fromkeys(line for fix in every for line in fix.settings)),
        )

    @property
    def lines(self) -> list[str]:
        """The whole fix as code for the end of the machines' settings."""
        lists = {
            "SHARED_DIRECTORIES": self.shared_directories,
            "DIRECTORIES": self.directories,
            "INCLUDE": self.include,
            "WORKERS": self.workers,
        }
        lines = [*self.settings, *(adding(key, entries) for key, entries in lists.items() if entries)]
        for command, when in self.schedule.items():
            lines.append(f'LITEFS_DEPLOY.setdefault("SCHEDULE", {{}})[{_as_code(command)}] = {_as_code(when)}')
        return lines


def adding(key: str, entries: Iterable[str]) -> str:
    """Return the line that adds the entries to the list LITEFS_DEPLOY[key]."""
    return f'LITEFS_DEPLOY.setdefault("{key}", []).extend({_as_code(list(dict.fromkeys(entries)))})'


def _as_code(value: str | list[str]) -> str:
    return json.dumps(value, ensure_ascii=False)  # JSON's strings and lists are valid Python
