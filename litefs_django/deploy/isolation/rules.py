"""The rules of an isolated run, and the record of what they have refused."""

import errno
import json
import os
import re
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import Literal, NoReturn

from litefs_django.deploy.isolation import callers

VARIABLE = "LITEFS_ISOLATION"
ISOLATED_PYTHON = (sys.executable, "-m", "litefs_django.deploy.isolation")
Kind = Literal["file", "service", "program", "own name"]
# Terminals, pipes and shared memory.
_NO_FILE = re.compile(r"/dev/(null|zero|tty\w*|ptmx|fuse|(pts|fd)/\d+|shm/[^/]+)|/proc/\d+/fd/[^/]+")
_MAX_CAUSES = 20  # a chain of exceptions can be a circle


class Isolated(PermissionError):
    """The site has tried something that its isolation forbids."""


@dataclass(frozen=True)
class RefusedCall:
    """A call that the isolation has refused, or that the kernel may have."""

    kind: Kind
    reason: str  # a clause like "it runs git"
    migration: str  # the one that made the call, or ""
    is_in_settings: bool


@dataclass(frozen=True)
class Isolation:
    """An isolated run writes only below `directory` and `also_writable`. It reads everywhere.

    Services and programs are allowed with `has_services`. With `has_online_settings`, they are allowed until the
    settings are loaded. Otherwise, a program may run only while the site starts, and only if the kernel confines it.
    """

    directory: Path
    also_writable: Sequence[Path] = ()
    has_services: bool = False
    has_online_settings: bool = False
    has_own_tmp: bool = False  # True if each write below /tmp gets a stand-in
    copy: Path | None = None  # of the project; the kernel confines it, but Python's calls are left to read_only.py

    def variables(self) -> dict[str, str]:
        """Return the environment variables for `inherited`."""
        return {
            VARIABLE: json.dumps(asdict(self), default=str),
            "SQLITE_TMPDIR": str(self.directory),  # SQLite may read it at import, before the guard sets TMPDIR
        }

    @classmethod
    def inherited(cls) -> Isolation:
        fields = json.loads(os.environ[VARIABLE])
        fields["directory"] = Path(fields["directory"])
        fields["also_writable"] = tuple(map(Path, fields["also_writable"]))
        fields["copy"] = fields["copy"] and Path(fields["copy"])
        return cls(**fields)

    @cached_property
    def writable_for_programs(self) -> tuple[str, ...]:
        """The real paths, each with a final slash."""
        further = [Path(os.path.realpath(path)) for path in self.also_writable]
        if self.copy:  # a link in it may lead to the real project
            further = [path for path in further if path.is_relative_to(self.copy)]
        return tuple(os.path.join(path, "") for path in (Path(os.path.realpath(self.directory)), *further))

    @cached_property
    def writable(self) -> tuple[str, ...]:
        return (*self.writable_for_programs, f"{self.copy}/") if self.copy else self.writable_for_programs

    def may_write(self, real_path: str) -> bool:
        return f"{real_path}/".startswith(self.writable) or _NO_FILE.fullmatch(real_path) is not None

    def is_in_own_tmp(self, path: str) -> bool:
        return self.has_own_tmp and path.startswith(("/tmp/", "/var/tmp/")) and not self.may_write(path)

    def stand_in(self, real_path: str) -> str:
        """Return the run's own path for one outside of it."""
        return f"{self.writable[0]}outside{real_path}"

    def record(self, kind: Kind, reason: str) -> None:
        """Store a refusal in a file, because the site may catch the exception."""
        if callers.is_reporting():
            return
        refusal = RefusedCall(kind, reason, callers.running_migration(), callers.is_loading_settings())
        with open(self.directory / "refusals", "a", encoding="utf-8") as file:
            file.write(f"{json.dumps(asdict(refusal))}\n")

    def refuse(self, kind: Kind, reason: str) -> NoReturn:
        self.record(kind, reason)
        raise Isolated(errno.EACCES, f"This isolated run of the site must change nothing real, but {reason}")

    def refusals(self) -> list[RefusedCall]:
        """Return the refusals of all processes, in order, and each once."""
        return list(dict.fromkeys(self.attempts()))

    def last_refusal_time(self) -> float | None:
        try:
            status = (self.directory / "refusals").stat()
        except FileNotFoundError:
            return None
        return status.st_mtime if status.st_size else None  # `record` creates the file before it writes

    def need_of_settings(self) -> str:
        """Return a reason why failing settings might load with `has_online_settings`, or ""."""
        if self.has_online_settings:
            return ""
        for refusal in reversed(self.refusals()):
            if refusal.is_in_settings and refusal.kind != "file":
                return refusal.reason
        return ""

    def attempts(self) -> list[RefusedCall]:
        """Return the refusals with their repetitions."""
        try:
            text = (self.directory / "refusals").read_text("utf-8")
        except FileNotFoundError:
            return []
        *lines, _ = text.split("\n")  # another process may still be writing the last line
        return [RefusedCall(**json.loads(line)) for line in lines]


def causes(error: BaseException | None) -> list[BaseException]:
    """Return the error, and those that have led to it."""
    found: list[BaseException] = []
    while error is not None and len(found) < _MAX_CAUSES:
        found.append(error)
        error = error.__cause__ or error.__context__
    return found
