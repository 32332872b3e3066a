"""The processes of one node, and their output."""

import random
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from litefs_django.system.errors import MountError
from tests.support.machine import suspend, wait_until

# The format of litefs_run's log (supervisor/processes/output.py). The rest of a line is its source and its text.
LOGGED = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}[+-]\d\d:\d\d [A-Z]+ \S+ (?=[\w-]+ \| )")
_MODULES = {
    "litefs_django.cluster.election": "lease",
    "litefs_django.backup": "backup",
    "litefs_django.directories": "directories",
    # The last release, with which the benchmarks compare.
    "litefs_django._litefs.election": "lease",
    "litefs_django._litefs.backup": "backup",
}


def is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def wait_for_nodes[T](
    condition: Callable[[], T], what: str | Callable[[], str], timeout: float, output: Callable[[], str]
) -> T:
    """Return the first true value of `condition`. A mount that does not answer yet counts as false."""

    def value() -> Any:
        with suppress(MountError, FileNotFoundError):
            return condition()

    found: T = wait_until(value, what, timeout=timeout, context=output)
    return found


class Processes:
    """A first process, which is normally litefs_run, and its descendants. All of them write to the file `log`.

    A *part* is "supervisor", "litefs", "lease", "backup", "directories", "application" (with its workers), "worker"
    or "all".
    """

    def __init__(self, log: Path) -> None:
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None
        self._seen: set[psutil.Process] = set()
        self._lines: list[str] = []
        self._bytes_read = 0
        self._has_logged = False
        self._reading = threading.Lock()

    def _spawn(self, command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with self.log.open("ab") as log:
            defaults: dict[str, Any] = {
                "stdin": subprocess.DEVNULL,
                "stdout": log,
                "stderr": log,
                "cwd": self.log.parent,
            }
            # Ctrl-C ends only pytest, whose fixtures end the cluster.
            return subprocess.Popen(command, start_new_session=True, **defaults | options)

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    # Output

    @property
    def lines(self) -> list[str]:
        """The output since the last start, without times and levels: "litefs_run | ...", "app | ..."."""
        with self._reading, suppress(FileNotFoundError), self.log.open("rb") as file:
            file.seek(self._bytes_read)
            for data in file.read().split(b"\n")[:-1]:
                self._bytes_read += len(data) + 1
                line, is_logged = LOGGED.subn("", data.decode(errors="replace"), count=1)
                # The application starts after the first logged line. Before that, manage.py itself writes.
                self._lines.append(f"app | {line}" if self._has_logged and not is_logged else line)
                if is_logged:
                    self._has_logged = True
        return list(self._lines)

    def forget_output(self) -> None:
        del self._lines[: len(self.lines)]

    def output(self) -> str:
        return "".join(f"{line}\n" for line in self.lines)

    def found(self, text: str) -> list[str]:
        """Return the lines that contain `text`."""
        return [line for line in self.lines if text in line]

    def logged(self) -> list[str]:
        """Return the log messages of Django and litefs_django in the application."""
        return [line.removeprefix("app | ") for line in self.lines if line.startswith(("LOG ", "app | LOG "))]

    def wait_for[T](self, condition: Callable[[], T], what: str, timeout: float = 100.0) -> T:
        return wait_for_nodes(condition, what, timeout, self.output)

    def wait_for_line(self, text: str, count: int = 1, timeout: float = 100.0) -> str:
        """Wait until `count` lines contain `text`, and return the last. Only for tests of the output itself."""

        def last() -> list[str]:
            was_running, found = self.is_running, self.found(text)[count - 1 :]
            assert found or was_running, f"The node has exited.\n{self.output()}"
            return found

        return self.wait_for(last, f"{count} x {text!r}", timeout)[0]

    # Parts

    def children(self) -> list[psutil.Process]:
        """Return the running descendants of the first process."""
        found = psutil.Process(self.pid).children(recursive=True)
        self._seen.update(found)
        return list(filter(is_alive, found))

    def processes(self, part: str) -> list[psutil.Process]:
        """Return the running processes of a part."""
        if part == "supervisor":
            return [psutil.Process(self.pid)]
        if part == "all":
            return [psutil.Process(self.pid), *self.children()]
        if part in ("application", "worker"):
            server = self.application_process()
            return [*([server] if part == "application" else []), *server.children(recursive=True)]
        return self._direct_children(part)

    def litefs_process(self) -> psutil.Process:
        """Wait for the LiteFS process."""
        return self._only_child("litefs")

    def application_process(self) -> psutil.Process:
        """Wait for the application's first process."""
        return self._only_child("application")

    def _only_child(self, part: str) -> psutil.Process:
        # A starting node also runs short commands.
        return self.wait_for(lambda: such if len(such := self._direct_children(part)) == 1 else [], f"one {part}")[0]

    def _direct_children(self, part: str) -> list[psutil.Process]:
        def part_of(process: psutil.Process) -> str | None:
            with suppress(psutil.NoSuchProcess):
                if process.ppid() == self.pid:
                    words = process.cmdline()
                    other = "litefs" if words[1:2] == ["mount"] else "application"
                    return next((_MODULES[word] for word in words if word in _MODULES), other)
            return None

        return [process for process in self.children() if part_of(process) == part]

    # Signals

    def stop(self, timeout: float = 60.0, number: int = signal.SIGTERM) -> int:
        """Send a signal to the first process, and return its exit code."""
        assert self.process is not None
        self.process.send_signal(number)
        return self.wait(timeout)

    def wait(self, timeout: float = 60.0) -> int:
        """Wait until the first process exits, and return its exit code."""
        assert self.process is not None
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"The node did not exit within {timeout} s\n{self.output()}") from None

    def kill(self, part: str = "supervisor") -> None:
        """Send SIGKILL to a part. "all" is a power failure."""
        self.children()  # so that `kill_remaining` finds them
        processes = self.processes(part)
        assert processes, f"There is no {part}\n{self.output()}"
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        if part in ("supervisor", "all"):
            self.wait()

    @contextmanager
    def paused(self, *parts: str) -> Iterator[None]:
        """Stop these parts during the block. Their processes stop and continue in random order."""
        processes = [process for part in parts for process in self.processes(part)]
        try:
            for process in random.sample(processes, len(processes)):
                with suppress(psutil.NoSuchProcess):
                    # A process that uses the mount cannot stop after LiteFS has, so only a single one is awaited.
                    suspend(process.pid) if len(processes) == 1 else process.suspend()
            yield
        finally:
            for process in random.sample(processes, len(processes)):
                with suppress(psutil.NoSuchProcess):
                    process.resume()

    def remaining(self) -> list[psutil.Process]:
        """Return the descendants that `children` has seen, and that still run."""
        return list(filter(is_alive, self._seen))

    def kill_remaining(self) -> None:
        """Kill all processes, as an init system does before it starts a service again."""
        if self.is_running:
            with suppress(psutil.NoSuchProcess):
                self.kill("all")
        for process in self.remaining():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self.wait_for(lambda: not self.remaining(), "all processes have ended")
