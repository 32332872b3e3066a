"""Runs the commands of a tutorial in a terminal."""

import os
import re
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from tests.support.machine import ROOT, CleanedUp, mount_points, unmount, wait_until

# Values that differ in each run: positions, seconds, and ports, which another cluster may have taken.
_VARYING = re.compile(r"[0-9a-f]{16}|\d+\.\d+|(?<=:)\d{4,5}(?=/)")


def shows(output: str, expected: str) -> bool:
    """Return True if the output contains the expected lines. "..." stands for any text."""
    pattern = r"\s+".join(re.escape(word) for word in _VARYING.sub("VARYING", expected).split())
    return re.search(pattern.replace(r"\.\.\.", ".*"), _VARYING.sub("VARYING", output), re.DOTALL) is not None


class Terminal(CleanedUp):
    """bash with job control, and `home` as the home directory. `prefix` is the beginning of its command."""

    def __init__(self, home: Path, binary: Path, prefix: Sequence[str] = ()) -> None:
        self.home = home
        self.programs = home / "bin"
        self.output = ""
        self._prefix = prefix
        self._start = 0  # of the output of the last commands
        self._process: subprocess.Popen[str] | None = None
        self._reader: threading.Thread | None = None
        self.programs.mkdir(parents=True)
        (self.programs / "litefs").symlink_to(binary)

    def start(self) -> None:
        path = f"{self.programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {**os.environ, "HOME": str(self.home), "PATH": path, "PYTHONPATH": str(ROOT)}
        # pytest-django sets it, and manage.py would keep it.
        del environment["DJANGO_SETTINGS_MODULE"]
        self._process = subprocess.Popen(
            [*self._prefix, "bash", "--norc", "-m"],
            cwd=ROOT,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, args=(self._process,), daemon=True)
        self._reader.start()
        # litefs_status fails if a node is down.
        self.run("trap '[[ $BASH_COMMAND == *status ]] || echo FAILED: $BASH_COMMAND' ERR")

    def _read(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        with process.stdout:
            for line in process.stdout:
                self.output += line

    def type(self, commands: str) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        self._start = len(self.output)
        self._process.stdin.write(commands)
        self._process.stdin.flush()

    def run(self, commands: str) -> str:
        """Run the commands, and return their output. Each must exit with 0."""
        self.type(f"{commands}\necho DO''NE\n")
        # The test's own timeout is shorter.
        wait_until(lambda: "DONE\n" in self.output[self._start :], commands, timeout=1000, context=lambda: self.output)
        output = self.output[self._start :]
        assert "FAILED: " not in output, output
        return output

    def wait_for(self, expected: str) -> None:
        """Wait for this output of a command that keeps running."""
        wait_until(lambda: shows(self.output[self._start :], expected), expected, context=lambda: self.output)

    def assert_shows(self, expected: str) -> None:
        """Compare the output of the last commands."""
        output = self.output[self._start :]
        assert shows(output, expected), f"The page shows:\n{expected}\n\nThe output is:\n{output}"

    def clean_up(self) -> None:
        """Kill what a failed test has left behind, and unmount."""
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get("HOME") == str(self.home):
                    process.kill()
        if self._process is not None and self._reader is not None:
            with self._process:
                self._reader.join()
        for path in mount_points():
            if Path(path).is_relative_to(self.home):
                unmount(path)
