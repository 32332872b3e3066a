"""The application of litefs_run: keeps the server of the current release running (../DESIGN.md, "The server")."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import Literal, NamedTuple

from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.applications import health_check
from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.supervisor.os_signals import FORWARDED
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.system.atomic_file import write_atomically
from litefs_django._litefs.system.paths import exists
from litefs_django._litefs.system.threads import Loop, call_for_each
from litefs_django.deploy import layout
from litefs_django.deploy.on_machine.reporter import Reporter
from litefs_django.deploy.on_machine.variables import without_site_variables

logger = logging.getLogger(__name__)

_INTERVAL = 0.05  # seconds between two looks at the files
_PEER_INTERVAL = 1.0
_PEER_TIMEOUT = 1.0
_START_TIMEOUT = 120.0
_RETRY_DELAY = 30.0
_SOCKET = 3  # from litefs-site.socket


class Order(NamedTuple):
    """The state that the server should have."""

    state: Literal["serving", "waiting", "held", "outdated", "stopped"]
    release: Path
    generation: int


class _OrderChanged(Exception):
    pass


def read_number(path: Path) -> int:
    with suppress(FileNotFoundError):
        return int(path.read_text())
    return 0


class Peers:
    """Asks the other machines for the newest generation. `is_known` is False until an answer can be trusted."""

    def __init__(self, config: SupervisorConfig) -> None:
        self._config = config
        self.newest = read_number(layout.NEWEST_GENERATION)
        self.is_known = not self._config.others

    def update(self) -> None:
        answers = call_for_each(self._config.others, self._ask, 2 * _PEER_TIMEOUT).values()
        found = [generation for generation in answers if generation is not None]
        self.newest = max([self.newest, *found])
        self.is_known = self.is_known or bool(found) or self._is_primary()

    def _ask(self, name: str) -> int | None:
        url, identity = self._config.applications[name], self._config.https_identity
        with (
            suppress(OSError, HTTPException, ValueError),
            health_check(url, "generation", _PEER_TIMEOUT, identity) as response,
        ):
            return 0 if response.status == 404 else int(response.read())
        return None

    def _is_primary(self) -> bool:
        """A node that was away during a deploy is not in sync, so it is not elected."""
        with suppress(SupervisorError):
            return bool(ask(self._config.run_path, "status", timeout=_PEER_TIMEOUT)["role"] == "primary")
        return False


class ServerRunner:
    def __init__(self, peers: Peers, reporter: Reporter) -> None:
        self._reporter = reporter
        self._peers = peers
        self._is_stopping = False
        self._server: subprocess.Popen[bytes] | None = None
        self._release: Path | None = None  # of `_server`
        self._ending: list[subprocess.Popen[bytes]] = []
        self._order = self._read_order()

    def on_signal(self, number: int, frame: object) -> None:
        if number == signal.SIGTERM:
            self._is_stopping = True
        elif self._server is not None:
            self._server.send_signal(number)

    def run(self) -> None:
        """Return after SIGTERM, or if litefs_run must start again to change whether the node can be the primary."""
        while True:
            self._order = order = self._read_order()
            with suppress(_OrderChanged):
                if order.state == "serving":
                    self._serve()
                # First, because the server accepts no request while it finishes its last ones.
                self._reporter.set_server(order.state, order.release, is_held=order.state != "outdated")
                self._end(self._server)
                self._server = None
                self._wait_until(lambda: not self._ending)
                if order.state == "stopped":
                    return
                self._write_state(order.state)
                self._wait_until(lambda: False)

    def _read_order(self) -> Order:
        # A deploy changes the link first, and holds requests until it has changed the generations of all machines.
        newest, is_held = self._peers.newest, exists(layout.HOLD_REQUESTS)
        generation, release = read_number(layout.GENERATION), layout.CURRENT.resolve()
        is_outdated = newest > generation
        if self._is_stopping:
            return Order("stopped", release, generation)
        if is_held:
            return Order("held", release, generation)
        if is_outdated != ("LITEFS_OUTDATED" in os.environ):
            write_atomically(layout.NEWEST_GENERATION, str(newest))
            self._is_stopping = True
            return Order("stopped", release, generation)
        if is_outdated:
            return Order("outdated", release, generation)
        return Order("serving" if generation and self._peers.is_known else "waiting", release, generation)

    def _serve(self) -> None:
        # Only this start is planned. A later one follows a failure, which lasts until a server runs.
        self._reporter.set_server("starting", self._order.release, is_held=self._server is None)
        while True:
            if self._release != self._order.release or self._server is None or self._server.poll() is not None:
                self._write_state("starting")
                if not (self._migrate() and self._replace_server()):
                    self._reporter.set_server("failed", self._order.release, is_held=False)
                    self._write_state("failed")
                    self._wait_until(lambda: False, _RETRY_DELAY)
                    continue
            self._reporter.set_server("serving", self._order.release, is_held=False)
            self._write_state("serving")
            self._wait_until(lambda: self._server is None or self._server.poll() is not None)

    def _migrate(self) -> bool:
        command = [str(self._order.release / "run"), "python", "manage.py", "litefs_migrate"]
        process = subprocess.Popen(command, env=without_site_variables())
        try:
            self._wait_until(lambda: process.poll() is not None)
        finally:
            self._end(process)
        return process.returncode == 0

    def _replace_server(self) -> bool:
        """Start the new server on the same socket. Stop the old one once the new one has loaded the site."""
        release, ready = self._order.release, layout.RUN / "ready"
        ready.unlink(missing_ok=True)
        gunicorn = ["sh", "-c", 'LISTEN_PID=$$ exec gunicorn --config "$0"', str(release / "gunicorn.conf.py")]
        environment = without_site_variables() | {"LITEFS_READY_FILE": str(ready)}
        process = subprocess.Popen([release / "run", *gunicorn], env=environment, pass_fds=[_SOCKET])
        unused: subprocess.Popen[bytes] | None = process
        try:
            self._wait_until(lambda: exists(ready) or process.poll() is not None, _START_TIMEOUT)
            if exists(ready) and process.poll() is None:
                unused, self._server, self._release = self._server, process, release
        finally:
            self._end(unused)
        return self._server is process

    def _end(self, process: subprocess.Popen[bytes] | None) -> None:
        if process is not None:
            process.terminate()
            self._ending.append(process)

    def _wait_until(self, condition: Callable[[], bool], timeout: float = float("inf")) -> None:
        """Raise _OrderChanged."""
        deadline = time.monotonic() + timeout
        while not condition() and time.monotonic() < deadline:
            time.sleep(_INTERVAL)
            self._ending = [process for process in self._ending if process.poll() is None]
            if self._read_order() != self._order:
                raise _OrderChanged

    def _write_state(self, state: str) -> None:
        release, generation = self._order.release.name, self._order.generation
        hint = " (this machine has missed a deploy: run litefs_deploy)" if state == "outdated" else ""
        logger.info("release %s: %s%s", release, state, hint)
        write_atomically(layout.SERVER_STATUS, f"{state} {release} {generation}\n")


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="server | %(message)s")
    config = SupervisorConfig.read(Path(sys.argv[1], "node.json"))
    peers, reporter = Peers(config), Reporter(config)
    runner = ServerRunner(peers, reporter)
    for number in (signal.SIGTERM, *FORWARDED):
        signal.signal(number, runner.on_signal)
    Loop("generation", peers.update, _PEER_INTERVAL).start().wake()
    reporter.start()
    runner.run()


if __name__ == "__main__":
    main()
