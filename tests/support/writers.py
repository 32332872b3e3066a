"""Processes that write to the current primary.

`python -m tests.support.writers LOG PAUSE NODE ...`, each NODE being its LITEFS as JSON.
"""

import itertools
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from tests.support.machine import wait_until
from tests.support.node import DATABASE, Node

# Seconds between a write and its commit. Other writers wait meanwhile.
IDLE = 0.05


@dataclass(frozen=True, slots=True)
class Write:
    """Outcome of writing one row: "done" or "unknown", known at `at` (time.monotonic())."""

    outcome: str
    name: str
    at: float


class Writers:
    """Writing processes, which run while the context is entered."""

    def __init__(self, directory: Path, nodes: Sequence[Node], count: int, idle: int = 0) -> None:
        """`idle` of the `count` writers pause inside their transactions."""
        directory.mkdir()
        self._logs = [directory / str(number) for number in range(count)]
        self._nodes = nodes
        self._idle = idle
        self._processes: list[subprocess.Popen[str]] = []
        self.killed_by_sigbus = 0
        self._read = dict.fromkeys(self._logs, 0)  # bytes of each
        self._found: dict[Path, list[Write]] = {log: [] for log in self._logs}

    def __enter__(self) -> Writers:
        for number in range(len(self._logs)):
            self._logs[number].touch()
            self._processes.append(self._start(number))
        return self

    def _start(self, number: int) -> subprocess.Popen[str]:
        pause = IDLE if number < self._idle else 0
        arguments = [str(self._logs[number]), str(pause), *(json.dumps(node.litefs) for node in self._nodes)]
        return self._nodes[0].popen([sys.executable, "-m", __name__, *arguments])

    def _replace_killed(self) -> None:
        """Restart writers killed by SIGBUS, as a server would: SQLite maps the -shm file, which LiteFS removes."""
        for number, process in enumerate(self._processes):
            if process.poll() == -signal.SIGBUS:
                self.killed_by_sigbus += 1
                self._processes[number] = self._start(number)

    def __exit__(self, *error: object) -> None:
        self._replace_killed()
        for process in self._processes:
            process.terminate()
        codes = [process.wait() for process in self._processes]
        assert codes == [-signal.SIGTERM] * len(codes), "a writer exited early"

    def writes(self) -> list[Write]:
        return sorted(itertools.chain.from_iterable(self._by_writer().values()), key=lambda write: write.at)

    def _by_writer(self) -> dict[Path, list[Write]]:
        """Return the writes by log file."""
        for log in self._logs:
            with log.open("rb") as file:
                file.seek(self._read[log])
                whole, line_feed, _ = file.read().rpartition(b"\n")
            self._read[log] += len(whole + line_feed)
            for line in whole.decode().splitlines():
                outcome, name, at = line.split()
                self._found[log].append(Write(outcome, name, float(at)))
        return self._found

    def wait_for_more(self, count: int) -> None:
        """Wait for `count` more acknowledged writes."""
        before = len(self.done())

        def are_done() -> bool:
            self._replace_killed()
            return len(self.done()) >= before + count

        wait_until(are_done, f"{count} more writes are acknowledged")

    def done(self) -> list[Write]:
        return [write for write in self.writes() if write.outcome == "done"]

    def assert_stored(self) -> None:
        """Check that each acknowledged row is on every node, once."""
        done = {write.name for write in self.done()}
        for node in self._nodes:
            there = [name for (name,) in node.query("SELECT name FROM cluster_author")]
            assert not done - set(there), f"acknowledged, but missing on {node.name}"
            assert len(there) == len(set(there)), "written twice"


def _main(log: str, pause: float, nodes: list[dict[str, Any]]) -> None:
    import django

    django.setup()
    from litefs_django.conf.parse import parse_settings
    from tests.support.connections import open_connection

    for node in nodes:
        settings = parse_settings(node, {"default": DATABASE})
        fake: Any = SimpleNamespace(name=settings.cluster.this_name, settings=settings)
        open_connection(fake, DATABASE)
    aliases = itertools.cycle([node["NODE"] for node in nodes])
    alias = next(aliases)
    with open(log, "a", buffering=1) as file:
        for number in itertools.count():
            name = f"{os.getpid()}-{number}"
            while (outcome := _write(alias, name, pause)) == "refused":
                alias = next(aliases)
            file.write(f"{outcome} {name} {time.monotonic()}\n")


def _write(alias: str, name: str, pause: float) -> str:
    """Return the outcome: "done", "unknown" or "refused"."""
    from django.db import OperationalError, connections, transaction

    from litefs_django.exceptions import CommitOutcomeUnknown, NotPrimaryError
    from tests.support.project.models import Author

    connections[alias].close_if_unusable_or_obsolete()
    try:
        with transaction.atomic(using=alias):
            Author.objects.using(alias).create(name=name)
            time.sleep(pause)
    except CommitOutcomeUnknown:
        return "unknown"
    except NotPrimaryError:
        time.sleep(0.002)
        return "refused"
    except OperationalError:
        # LiteFS is down.
        time.sleep(0.02)
        return "refused"
    return "done"


if __name__ == "__main__":
    _main(sys.argv[1], float(sys.argv[2]), [json.loads(node) for node in sys.argv[3:]])
