"""Processes that write on their own node whatever its role, and the outcome of each row."""

import itertools
import signal
import subprocess
from pathlib import Path
from typing import Any

from tests.support.fixtures import StartPython
from tests.support.machine import wait_until
from tests.support.node import Node
from tests.support.plain import select

# Writes single rows, every other one in a transaction that also reads. A row's name contains its writer.
WRITER = """
import itertools, os, sys, time
from pathlib import Path
from django.db import OperationalError, connection, transaction
from litefs_django.exceptions import CommitOutcomeUnknown, NotPrimaryError
from tests.support.project.models import Author, Tag

def write(name, is_atomic):
    if not is_atomic:
        Author.objects.create(name=name)
        return
    with transaction.atomic():
        Author.objects.count()
        Author.objects.create(name=name)
        if {size}:
            Tag.objects.create(name="x" * {size})

log = open({log!r}, "a", buffering=1)
for n in itertools.count():
    if Path({stop!r}).exists():
        break
    connection.close_if_unusable_or_obsolete()
    name = f"{who}-{{os.getpid()}}-{{n}}"
    why = ""
    try:
        write(name, n % 2)
    except CommitOutcomeUnknown:
        outcome = "unknown"
    except NotPrimaryError:
        outcome = "refused"
    except OperationalError as error:
        outcome, why = "failed", error
    else:
        outcome = "done"
    log.write(f"{{outcome}} {{name}} {{why}}\\n")
    if outcome != "done":
        # A replica whose processes read without pause applies nothing.
        time.sleep(0.05)
"""


class Load:
    """Writers on some nodes.

    Call `stop` before you read the outcomes. With a `size` each transaction also writes that many bytes, so that
    writers spend most of their time in COMMIT.
    """

    def __init__(self, start: StartPython, directory: Path) -> None:
        self.size = 0
        self._start = start
        self._directory = directory
        self._stop = directory / "stop"
        self._processes: dict[subprocess.Popen[str], tuple[Node, dict[str, Any]]] = {}
        self._numbers = itertools.count()

    def add(self, node: Node, count: int, **options: Any) -> None:
        """Start `count` processes. One that dies of SIGBUS is replaced, as an application server would do.

        SQLite maps the -shm file, which disappears when LiteFS stops.
        """
        for _ in range(count):
            log = self._directory / f"writer{next(self._numbers)}"
            log.touch()
            code = WRITER.format(log=str(log), stop=str(self._stop), who=node.name, size=self.size)
            self._processes[self._start(node, code, **options)] = node, options

    def outcomes(self, outcome: str) -> set[str]:
        """Return the rows with this outcome: done, refused, unknown or failed."""
        return {name for result, name, *_ in self._lines() if result == outcome}

    def reasons(self) -> set[str]:
        """Return the errors of the failed rows."""
        return {" ".join(why) for result, _, *why in self._lines() if result == "failed"}

    def wait_for_more(self, count: int = 20) -> None:
        """Wait until that many more rows are done."""
        before = len(self.outcomes("done"))

        def are_done() -> bool:
            self._replace_killed()
            return len(self.outcomes("done")) >= before + count

        wait_until(are_done, f"{count} more rows are written", context=lambda: "\n".join(sorted(self.reasons())))

    def _replace_killed(self) -> None:
        for process, (node, options) in list(self._processes.items()):
            if process.poll() == -signal.SIGBUS:
                del self._processes[process]
                self.add(node, 1, **options)

    def stop(self) -> None:
        """Stop the writers. Raise the error of one that failed."""
        self._stop.touch()
        for process in self._processes:
            _, error = process.communicate(timeout=60)
            assert process.returncode in (0, -signal.SIGBUS), f"status {process.returncode}\n{error}"

    def check(self, node: Node) -> None:
        """Check that each acknowledged row is on this node, and no refused one."""
        there = set(select(node.database(), "SELECT name FROM cluster_author"))
        assert not self.outcomes("done") - there, "acknowledged, and lost"
        assert not self.outcomes("refused") & there, "refused, and written"

    def _lines(self) -> list[list[str]]:
        lines = []
        for log in self._directory.glob("writer*"):
            lines += [line.split() for line in log.read_text().splitlines(keepends=True) if line.endswith("\n")]
        return lines
