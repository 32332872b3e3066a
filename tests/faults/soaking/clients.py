"""Two ways to use a ledger on a node: through its server, and in a process of its own."""

import json
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from typing import Any
from urllib.parse import urlencode

from tests.faults.soaking.judges import CRASHED
from tests.faults.soaking.migrations import APP
from tests.support.node import Node
from tests.support.visitor import ACCEPT_JSON, TIMEOUT, outcome_of

Announce = Callable[[], None] | None  # called before the step at which a fault can aim

_TASK_TIMEOUT = 150.0  # seconds; much longer than any fault


class Server:
    """Sends requests, which use pooled connections. It has only the tasks "read" and "transfer"."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.name = f"the server of {node.name}"

    def run(self, task: str, arguments: dict[str, Any], announce: Announce) -> dict[str, Any]:
        method, body = {"read": ("GET", None), "transfer": ("POST", b"")}[task]
        path = f"/ledger/?{urlencode({'arguments': json.dumps(arguments)})}"
        try:
            reply = self.node.fetch(method, path, body, ACCEPT_JSON, timeout=TIMEOUT)
        except (OSError, HTTPException) as error:
            return {"error": repr(error)}
        if reply.status == 200:
            return dict(reply.json)
        return {"error": f"{reply.status} {reply.text[:400]}", "outcome": outcome_of(reply)}


class Worker:
    """A process that runs tasks.py beside litefs_run. A task starts it, unless it runs already."""

    def __init__(self, node: Node, kind: str) -> None:
        self.node = node
        self.name = f"the {kind} of {node.name}"
        self._process: subprocess.Popen[str] | None = None
        self._running = threading.Lock()

    def run(self, task: str, arguments: dict[str, Any], announce: Announce) -> dict[str, Any]:
        with self._running:
            if self._process is not None and self._process.poll() is not None:
                self.close()
            process = self._process or self._start()
            # SIGABRT makes Python log the stack of each thread.
            watchdog = threading.Timer(_TASK_TIMEOUT, process.send_signal, [signal.SIGABRT])
            watchdog.start()
            try:
                line = _exchange(process, json.dumps([task, arguments]))
                while line == "null\n":
                    if announce:
                        announce()
                    line = _exchange(process, "")
            finally:
                watchdog.cancel()
            if line:
                return dict(json.loads(line))
            # The end of LiteFS can cause SIGBUS.
            is_expected = -process.wait() in (signal.SIGKILL, signal.SIGBUS)
            return {"error": f"{'killed' if is_expected else CRASHED}, exit code {process.returncode}"}

    def _start(self) -> subprocess.Popen[str]:
        # Only workers have the app: a server is not ready while it lacks a migration.
        settings = json.dumps(self.node.django | {"MORE_APPS": [APP]})
        with self.node.log.open("ab") as log:
            self._process = self.node.popen(
                [sys.executable, "-m", "tests.faults.soaking.tasks"],
                env=self.node.variables() | {"LITEFS_TEST_SETTINGS": settings},
                cwd=self.node.directory.parent,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        return self._process

    def kill(self) -> None:
        if process := self._process:
            process.kill()

    def close(self) -> None:
        if process := self._process:
            self._process = None
            with suppress(BrokenPipeError), process:
                process.kill()


def _exchange(process: subprocess.Popen[str], line: str) -> str:
    """Return the answer to this line; "" if the process has ended."""
    assert process.stdout is not None
    with suppress(BrokenPipeError):
        print(line, file=process.stdin, flush=True)
    return str(process.stdout.readline())
