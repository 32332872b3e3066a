"""Keeps the shared directories mounted (../../directories/DESIGN.md)."""

import json
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import chain
from pathlib import Path
from typing import Any

from litefs_django.cluster.peers.control import Handler, ProgressCallback, ask
from litefs_django.health.rules import Problem, Rule
from litefs_django.ipc import shared_mounts
from litefs_django.supervisor.processes.children import GRACE, ChildProcess, ProcessManager, RestartedProcess
from litefs_django.supervisor.processes.first_copy import FirstCopy
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import Watch
from litefs_django.system.errors import SupervisorError

logger = logging.getLogger(__name__)

# Seconds.
_ANSWER_TIMEOUT = 6.0
_MAX_WAIT = 30.0  # of calls, for the next process
_INTERVAL = 2.0
_INTERVAL_AFTER_FAULT = 0.1
_POLL_INTERVAL = 0.1  # while a request waits for its directories
_MOUNT_TIMEOUT = 60.0  # without progress


class SharedDirectories:
    """Runs the processes that serve the shared directories. Except for the handlers and `problems`, main thread only.

    One process serves the directories of the settings. Those that a deploy adds get another, until a restart.
    """

    def __init__(self, config: SupervisorConfig, children: ProcessManager) -> None:
        self._config = config
        self._children = children
        self._configured = {path: name for name, path in config.directories.items()}
        # The names of the directories to serve, by path. It is replaced under the lock, so readers need none.
        self._wanted: Mapping[Path, str] = {}
        self._lock = threading.Lock()
        self._processes: list[_DirectoryProcess] = []
        self._first_copy = FirstCopy(config)

    def handlers(self) -> dict[str, Handler]:
        return {"share": self.share, "first_copy": self._first_copy.show, "change_files": self._pass_on_change}

    def mount(self) -> Iterator[str]:
        """Yield the status until the configured directories work, and have all files. Raise SupervisorError."""
        with self._lock:
            self._wanted = {**self._wanted, **self._configured}
        while not self._are_working(self._configured):
            yield "waiting for the shared directories"
        yield from self._first_copy.wait_for_others()

    def _pass_on_change(self, request: Mapping[str, Any], report: ProgressCallback) -> Any:
        """Let this node's process run a change of another node's first copy (directories/supervisor_calls.py)."""
        directory = self._config.run_path / shared_mounts.CONTROL_DIRECTORY
        try:
            return ask(
                directory, "change_files", timeout=shared_mounts.CHANGE_TIMEOUT, attachment=request["attachment"]
            )
        except SupervisorError as error:
            if self._first_copy.is_serving:
                return None
            raise SupervisorError(f"{self._config.name} cannot save files yet.") from error

    def share(self, request: Mapping[str, Any], report: ProgressCallback) -> None:
        """Handle a request for further directories. Return when they work. Thread-safe. Raise SupervisorError."""
        requested = {Path(path): name for name, path in request["directories"].items()}
        paths = {path: name for path, name in requested.items() if path not in self._configured}
        with self._lock:
            self._wanted = {**paths, **self._wanted}
        since = time.monotonic()
        while not self._are_working(paths):
            if shared_mounts.has_changed_since(self._config.run_path, since, shared_mounts.COPYING):
                since = time.monotonic()
                report("copying the local files")
            # The main thread drops the directories if it cannot open them, or if the node stops.
            is_dropped = not paths.keys() <= self._wanted.keys()
            if is_dropped or time.monotonic() > since + _MOUNT_TIMEOUT:
                raise SupervisorError("The shared directories cannot be mounted. The log of litefs_run has the reason.")
            time.sleep(_POLL_INTERVAL)

    def _are_working(self, paths: Mapping[Path, str]) -> bool:
        working = {path for process in self._processes if not process.fault for path in process.paths}
        return working.issuperset(paths)

    def ensure_running(self) -> None:
        """Start a process for new directories, and restart those that have exited. Raise SupervisorError."""
        started = {path for process in self._processes for path in process.paths}
        new = {path: name for path, name in self._wanted.items() if path not in started}
        if new:
            self._start(new)
        for process in self._processes:
            process.ensure_running()

    def _start(self, paths: Mapping[Path, str]) -> None:
        try:
            with ExitStack() as undo:
                descriptors = {path: _open_and_seal(path, undo) for path in paths}
                process = _DirectoryProcess(self._config, self._children, paths, descriptors)
                undo.callback(process.close_keepers)
                self._processes.append(process.start())
                undo.pop_all()
        except SupervisorError as error:
            if paths.keys() & self._configured.keys():
                raise
            # Only the deploy fails. The running release does not need these directories.
            logger.error(str(error))
            with self._lock:
                self._wanted = {path: name for path, name in self._wanted.items() if path not in paths}

    def problems(self) -> list[Problem]:
        return [Rule.NODE_FAULT.problem(process.fault) for process in self._processes if process.fault]

    def stop(self) -> Iterator[str]:
        """Yield the status until the processes have ended, and the directories are local again."""
        with self._lock:
            self._wanted = {}
        processes = self._processes
        self._processes = []
        for process in processes:
            yield from process.end()


class _DirectoryProcess(Watch):
    """The process that serves some directories. `fault` is "" while they respond."""

    name = "directories"
    interval = _INTERVAL_AFTER_FAULT

    def __init__(
        self,
        config: SupervisorConfig,
        children: ProcessManager,
        paths: Mapping[Path, str],
        descriptors: Mapping[Path, int],
    ) -> None:
        self.paths = paths
        self.fault = "The shared directories are not mounted yet."
        self._last_responder: ChildProcess | None = None  # the process at the last successful check
        # Each mount hides a local directory. The process copies the files in there through its descriptor.
        self._descriptors = descriptors
        # The process leaves the descriptor of each mount in a pair of sockets, where the next process finds it. So
        # calls wait during a restart. Between two mounts, they would see the local directory.
        self._keepers = {path: socket.socketpair(type=socket.SOCK_DGRAM) for path in paths}
        self._waiting_since = time.monotonic()
        passed = {path: [descriptors[path], *(end.fileno() for end in self._keepers[path])] for path in paths}
        mounts = json.dumps([[name, str(path), *passed[path]] for path, name in paths.items()])
        command = (sys.executable, "-P", "-m", "litefs_django.directories", str(config.run_path), mounts)
        self._process = RestartedProcess("directories", command, children, list(chain(*passed.values())))

    def ensure_running(self) -> None:
        child = self._process.child
        self._process.ensure_running()
        if self._process.child is not child:
            self.wake()

    def check(self) -> None:
        child = self._process.child
        self.fault = shared_mounts.find_fault(self.paths, _ANSWER_TIMEOUT)
        self._loop.interval = _INTERVAL_AFTER_FAULT if self.fault else _INTERVAL
        if not self.fault:
            self._last_responder = child
            self._waiting_since = time.monotonic()
        # A new process may need long for its first copy, so only one that has responded before is killed.
        elif child is not None and child is self._last_responder and child.is_running:
            logger.error("%s Restarting its process.", self.fault)
            self._last_responder = None
            child.send_signal(signal.SIGKILL)
        elif time.monotonic() > self._waiting_since + _MAX_WAIT:
            self._waiting_since = time.monotonic()
            for _, receiver in self._keepers.values():
                with suppress(OSError):  # `end` has closed it
                    shared_mounts.drop_connection(receiver)

    def end(self) -> Iterator[str]:
        self.stop()
        yield from self._process.stop_within(GRACE, "unmounting the shared directories")
        self.close_keepers()
        for path, descriptor in self._descriptors.items():
            _close_and_release(path, descriptor)

    def close_keepers(self) -> None:
        for end in chain(*self._keepers.values()):
            end.close()


def _open_and_seal(path: Path, undo: ExitStack) -> int:
    """Return a descriptor of the local directory, and keep others from writing there. Raise SupervisorError."""
    try:
        shared_mounts.release(path)
        path.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        undo.callback(_close_and_release, path, descriptor)
        shared_mounts.seal(path)
    except OSError as error:
        raise SupervisorError(f"The shared directory {path} cannot be mounted: {error}.") from error
    return descriptor


def _close_and_release(path: Path, descriptor: int) -> None:
    os.close(descriptor)
    with suppress(OSError):  # the next start tries again, and reports the error
        shared_mounts.release(path)
