"""`litefs_deploy logs`: the journals of all machines as one log. It takes no lock."""

import json
import math
import re
import subprocess
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from django.core.management.base import CommandError

from litefs_django.data.moments import format_exactly, format_moment, parse_moment
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.preflight import connect_to_deployed, find_deployed

_DEFAULT_LINES = 100
_MAX_LINES = 10**9  # journalctl reads an int of C
_JOURNAL = ("journalctl", "--unit=litefs-site*", "--priority=info", "--output=json", "--output-fields=MESSAGE", "--all")
_AGE = re.compile(r"(\d{1,9}) *(s|m|min|h|d)", re.ASCII)
_SECONDS = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}


@dataclass(frozen=True)
class Selection:
    """The last `lines` of each machine between two Unix times. None is no limit."""

    since: float | None = None
    until: float | None = None
    lines: int | None = _DEFAULT_LINES

    @classmethod
    def parse(cls, since: str | None, until: str | None, lines: str | None) -> Selection:
        """Return the selection that the options describe. Raise CommandError."""
        start = None if since is None else math.floor(_parse_time(since, "--since"))
        end = None if until is None else _parse_time(until, "--until")
        if start is not None and end is not None and start > end:
            raise CommandError(f"--since ({format_moment(start)}) is after --until ({format_moment(end)}). Swap them.")
        if lines is None:
            return cls(start, end, _DEFAULT_LINES if start is None else None)
        if not re.fullmatch("[0-9]{1,20}", str(lines)):
            raise CommandError(f"--lines {lines!r} is not a number of lines. Write it like --lines 500.")
        return cls(start, end, min(int(lines), _MAX_LINES))

    def as_arguments(self) -> list[str]:
        """Return the options of journalctl. Unix times do not depend on the machine's time zone."""
        # Without --reverse, some versions count the lines from --since, or from the end of the journal.
        arguments = ["--reverse"]
        if self.since is not None:
            arguments.append(f"--since=@{self.since:.0f}")
        if self.until is not None:
            # Include the whole millisecond. The journal counts microseconds.
            arguments.append(f"--until=@{self.until:.3f}999")
        return arguments if self.lines is None else [*arguments, f"--lines={self.lines}"]


def _parse_time(text: str, option: str) -> float:
    """Return the Unix time of a moment, a date or an age. It is at least 1."""
    if age := _AGE.fullmatch(text.strip()):
        return max(time.time() - int(age[1]) * _SECONDS[age[2]], 1.0)
    if re.fullmatch(r"\d{4}-\d\d-\d\d", text, re.ASCII):
        text += " 00:00"
    if ":" not in text:
        raise CommandError(
            f"{option} {text!r} is neither a time nor an age. Write it like '17:59', '2026-12-24 17:59:30', or "
            "90s, 15m, 2h or 3d."
        )
    return max(parse_moment(text, option).timestamp(), 1.0)


class _JournalEntry(NamedTuple):
    time: float
    node: str
    text: str
    cursor: str  # its place in the machine's journal

    def __str__(self) -> str:
        return f"{format_exactly(self.time)} {self.node} {self.text}"


def show_logs(cluster: Cluster, console: Console, node: str | None, selection: Selection, *, follows: bool) -> None:
    """Print the lines of all machines in the order of their times. If it `follows`, continue until Ctrl-C."""
    machines = connect_to_deployed(cluster)
    if node is not None:
        machines = [find_deployed(cluster, machines, node)]
    if not node:
        for error in cluster.absent.values():
            console.note(str(error))
    found = cluster.each(lambda machine: machine.ask(*_JOURNAL, *selection.as_arguments()), machines)
    entries: list[_JournalEntry] = []
    for machine, output in found.items():
        # journalctl has printed the newest line first.
        entries.extend(_parse_entries(machine, reversed(output.split("\n"))))
    cursors = {entry.node: entry.cursor for entry in entries}  # of each machine's newest entry
    for entry in sorted(entries, key=lambda entry: entry.time):
        console.note(str(entry))
    if follows and selection.until is None:
        cluster.each(lambda machine: _follow(machine, console, cursors.get(machine.name)), machines)


def _follow(machine: Machine, console: Console, cursor: str | None) -> None:
    """Print the lines after the `cursor`, or else the new ones. Raise DeployError if the connection breaks."""
    start = ["--no-tail", f"--after-cursor={cursor}"] if cursor else ["--lines=0"]
    command = machine.command(*_JOURNAL, "--follow", *start)
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        whole_lines = (line.decode() for line in process.stdout or () if line.endswith(b"\n"))
        for entry in _parse_entries(machine, whole_lines):
            console.note(str(entry))
    if process.returncode:
        console.note(f"Lost the log of {machine.name}.")  # the error appears only after all logs have ended
        raise DeployError(f"Lost the log of {machine.name} (exit code {process.returncode}). Run the command again.")


def _parse_entries(machine: Machine, lines: Iterable[str]) -> Iterator[_JournalEntry]:
    for line in lines:
        if not line.startswith("{"):
            continue
        fields = json.loads(line)
        message = fields.get("MESSAGE") or ""
        # The journal gives a list of bytes for text with control characters, which must not reach the terminal.
        text = message if isinstance(message, str) else repr(bytes(message))[2:-1]
        seconds = int(fields["__REALTIME_TIMESTAMP"]) / 1e6
        yield _JournalEntry(seconds, machine.name, text.removeprefix(f"{machine.name} "), fields.get("__CURSOR", ""))
