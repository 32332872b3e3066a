"""`litefs_deploy logs`: the journals and Caddy's requests of all machines as one log. It takes no lock."""

import json
import math
import re
import string
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple
from urllib.parse import quote

from django.core.management.base import CommandError

from litefs_django.data.moments import format_exactly, format_moment, parse_moment
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.preflight import connect_to_deployed, find_deployed
from litefs_django.system.threads import run_in_thread

_DEFAULT_LINES = 100
_MAX_LINES = 10**9  # journalctl reads an int of C
_JOURNAL = ("journalctl", "--output=json", "--output-fields=MESSAGE,SYSLOG_IDENTIFIER", "--all")
_QUERY = re.compile(r"""(/[^\s?"']*\?)[^\s"']+""")  # may have a signature or a token
_OVERLAP = 100  # requests that may have arrived between the listing and the start of `tail`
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


class _Entry(NamedTuple):
    time: float
    node: str
    text: str
    cursor: str = ""  # its place in the machine's journal; "" for a request

    def __str__(self) -> str:
        return f"{format_exactly(self.time)} {self.node} {_QUERY.sub(r'\1...', self.text)}"


def show_logs(cluster: Cluster, console: Console, node: str | None, selection: Selection, *, follows: bool) -> None:
    """Print the lines of all machines in the order of their times. If it `follows`, continue until Ctrl-C."""
    machines = connect_to_deployed(cluster)
    if node is not None:
        machines = [find_deployed(cluster, machines, node)]
    if not node:
        for error in cluster.absent.values():
            console.note(str(error))
    logs = {machine: _Log(machine, is_verbose=console.verbosity > 1) for machine in machines}
    found = cluster.each(lambda machine: logs[machine].read(selection), machines)
    entries = [entry for own in found.values() for entry in own]
    for entry in sorted(entries, key=lambda entry: entry.time):
        console.note(str(entry))
    if follows and selection.until is None:
        cluster.each(lambda machine: logs[machine].follow(console), machines)


class _Log:
    """The lines of the site on one machine. Without `is_verbose`, those of this package are only its problems."""

    def __init__(self, machine: Machine, *, is_verbose: bool) -> None:
        self._machine = machine
        unit = machine.layout.UNIT
        # Earlier machine formats give the site's output the same priority as ours.
        priority = "info" if is_verbose or machine.facts.is_too_old else "notice"
        self._journal = (*_JOURNAL, f"--unit={unit}.service", f"--unit={unit}-*", f"--priority={priority}")
        # The ends of what `read` has found.
        self._cursor = ""
        self._last_request = 0.0

    def read(self, selection: Selection) -> list[_Entry]:
        """Return the selected lines, the oldest first."""
        machine = self._machine
        lines = machine.ask(*self._journal, *selection.as_arguments()).split("\n")
        journal = list(self._parse_journal(reversed(lines)))  # journalctl has printed the newest line first
        limits = (
            f"{selection.since or 0:.0f}",
            "" if selection.until is None else f"{selection.until:.3f}999",
            # `follow` needs the last one in any case.
            str(_MAX_LINES if selection.lines is None else max(selection.lines, 1)),
        )
        requests = list(self._parse_requests(machine.ask("recent_requests", *limits).split("\n")))
        self._cursor = journal[-1].cursor if journal else ""
        self._last_request = max((entry.time for entry in requests), default=selection.since or 0.0)
        entries = sorted([*journal, *requests], key=lambda entry: entry.time)
        return entries if selection.lines is None else entries[max(0, len(entries) - selection.lines) :]

    def follow(self, console: Console) -> None:
        """Print the lines after those of `read`. Raise DeployError if the connection breaks."""
        machine = self._machine
        start = ["--no-tail", f"--after-cursor={self._cursor}"] if self._cursor else ["--lines=0"]
        tail = ("runuser", "--user=caddy", "--", "tail", "--follow=name", "--retry", f"--lines={_OVERLAP}")

        def print_requests() -> None:
            for entry in self._parse_requests(self._stream(console, *tail, str(machine.layout.REQUEST_LOG))):
                if entry.time > self._last_request:
                    console.note(str(entry))

        if not machine.is_witness:
            run_in_thread(print_requests)
        for entry in self._parse_journal(self._stream(console, *self._journal, "--follow", *start)):
            console.note(str(entry))

    def _stream(self, console: Console, *remote: str) -> Iterator[str]:
        name = self._machine.name
        with subprocess.Popen(
            self._machine.command(*remote), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        ) as process:
            yield from (line.decode() for line in process.stdout or () if line.endswith(b"\n"))
        if process.returncode:
            console.note(f"Lost the log of {name}.")  # the error appears only after all logs have ended
            raise DeployError(f"Lost the log of {name} (exit code {process.returncode}). Run the command again.")

    def _parse_journal(self, lines: Iterable[str]) -> Iterator[_Entry]:
        machine = self._machine
        for fields in _parse_json(lines):
            message = fields.get("MESSAGE") or ""
            # The journal gives a list of bytes for text with control characters, which must not reach the terminal.
            text = message if isinstance(message, str) else repr(bytes(message))[2:-1]
            text = text.removeprefix(f"{machine.name} ")
            label = fields.get("SYSLOG_IDENTIFIER")
            if isinstance(label, str) and label != machine.layout.UNIT:
                text = f"{label} | {text}"
            yield _Entry(int(fields["__REALTIME_TIMESTAMP"]) / 1e6, machine.name, text, fields.get("__CURSOR", ""))

    def _parse_requests(self, lines: Iterable[str]) -> Iterator[_Entry]:
        """Yield lines like: GET /shop/?... 200 12 ms from 192.0.2.7. Caddy has removed the query."""
        for fields in _parse_json(lines):
            request = fields["request"]
            path = quote(request["uri"], safe=string.punctuation).replace("?", "?...")
            result = f"{fields['status']} {fields.get('total_ms', 1000 * fields['duration']):.0f} ms"
            text = f"request | {request['method']} {path} {result} from {request['client_ip']}"
            yield _Entry(fields["ts"], self._machine.name, text)


def _parse_json(lines: Iterable[str]) -> Iterator[dict[str, Any]]:
    """Skip a login script's text, and a line that a power cut has damaged."""
    for line in lines:
        if line.startswith("{"):
            with suppress(ValueError):
                yield json.loads(line)
