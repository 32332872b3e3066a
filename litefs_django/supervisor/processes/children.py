"""Child processes that never outlive the supervisor.

Start them from the main thread only: the kernel sends PR_SET_PDEATHSIG when the forking *thread* ends (prctl(2)). Each
child leads its own session, so Ctrl-C reaches only the supervisor, and a child's descendants can be stopped with it.
"""

import ctypes
import logging
import os
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from litefs_django.supervisor.processes.output import Output
from litefs_django.supervisor.supervisor_config import Command
from litefs_django.system.processes import exit_reason

logger = logging.getLogger(__name__)

GRACE = 5.0  # seconds between SIGTERM and SIGKILL
_KILL_TIME = 0.5  # seconds for SIGKILL to take effect

_PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None)
_libc.prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]


class ChildProcess:
    """A child process and its process group."""

    def __init__(self, name: str, process: subprocess.Popen[bytes]) -> None:
        self.name = name
        self.pid = process.pid
        self.returncode: int | None = None  # -N if signal N killed it
        self.start_time = time.monotonic()
        self._process = process
        self._kill_at: float | None = None
        self._group_was_signalled = False

    @property
    def is_running(self) -> bool:
        return self.returncode is None

    @property
    def is_stopping(self) -> bool:
        """True after the first call of `stop`."""
        return self._kill_at is not None

    @property
    def is_gone(self) -> bool:
        """True if no process of the group is left, or if SIGKILL had no effect on the rest."""
        if not self.is_running:
            try:
                os.killpg(self.pid, 0)
            except ProcessLookupError:
                return True
            except PermissionError:  # running as another user
                pass
        # Killed but not reaped by PID 1, or running as another user: waiting longer would not help.
        return self._kill_at is not None and time.monotonic() > self._kill_at + _KILL_TIME

    @property
    def exit_reason(self) -> str:
        """'exit code 1' or 'SIGKILL', for logs."""
        assert self.returncode is not None
        return exit_reason(self.returncode)

    def send_signal(self, number: int) -> None:
        """Signal the process, not its group, if it is running."""
        if self.is_running:
            with suppress(PermissionError):  # running as another user
                os.kill(self.pid, number)

    def stop(self, grace: float = GRACE) -> None:
        """Stop the group: SIGTERM, and SIGKILL after `grace` seconds. Does not block; call it until `is_gone`."""
        now = time.monotonic()
        if self._kill_at is None:
            self._kill_at = now + grace
            self.send_signal(signal.SIGTERM)
        if now >= self._kill_at:
            self._signal_group(signal.SIGKILL)
        elif not self.is_running and not self._group_was_signalled:
            self._group_was_signalled = True
            self._signal_group(signal.SIGTERM)

    def _signal_group(self, number: int) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, number)

    def _set_exit_status(self, status: int) -> None:
        self.returncode = os.waitstatus_to_exitcode(status)
        # Popen must not wait for a process that is already reaped.
        self._process.returncode = self.returncode


class ProcessManager:
    """Starts and reaps all children. Use it in the main thread only."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._running: dict[int, ChildProcess] = {}

    def start(
        self,
        name: str,
        argv: Sequence[str],
        *,
        parent_death_signal: signal.Signals = signal.SIGKILL,
        is_logged: bool = True,
        environment: Mapping[str, str] | None = None,
        descriptors: Collection[int] = (),
        on_line: Callable[[bytes], None] | None = None,
    ) -> ChildProcess:
        """Start a command, which inherits `descriptors`. Raise OSError if that fails.

        `environment` is added to the supervisor's. If `is_logged` is False, the command inherits stdout and stderr.
        Otherwise, its output becomes a part of the log, and `on_line` is called with each line in another thread.
        The process gets `parent_death_signal` if the supervisor dies.
        """
        parent = os.getpid()

        def set_death_signal() -> None:
            _libc.prctl(_PR_SET_PDEATHSIG, int(parent_death_signal), 0, 0, 0)
            if os.getppid() != parent:  # the parent died before prctl()
                os._exit(1)

        pipe = self._output.open(name, on_line) if is_logged else None
        try:
            # PR_SET_PDEATHSIG can only be set in preexec_fn, which must not take locks: other threads may hold them.
            process = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=pipe,
                stderr=pipe,
                env=os.environ | (environment or {}),
                start_new_session=True,
                pass_fds=descriptors,
                preexec_fn=set_death_signal,
            )
        finally:
            if pipe is not None:
                os.close(pipe)
        child = ChildProcess(name, process)
        self._running[process.pid] = child
        return child

    def reap(self) -> list[ChildProcess]:
        """Return the children that exited since the last call. As PID 1, also reap orphans."""
        exited: list[ChildProcess] = []
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return exited
            if pid == 0:
                return exited
            child = self._running.pop(pid, None)
            if child is not None:
                child._set_exit_status(status)
                exited.append(child)


class Backoff:
    """Delay before restarting a process: none at first, then doubling up to MAX seconds."""

    MIN = 0.25
    MAX = 5.0
    HEALTHY = 60.0  # seconds of running after which the delay is reset

    def __init__(self) -> None:
        self._delay = 0.0
        self._next_start = 0.0

    @property
    def may_start(self) -> bool:
        return time.monotonic() >= self._next_start

    def record_exit(self, start_time: float) -> None:
        """Compute the next delay after an exit. `start_time` is in time.monotonic()."""
        now = time.monotonic()
        if now - start_time >= self.HEALTHY:
            self._delay = 0.0
        self._next_start = now + self._delay
        doubled = max(self.MIN, 2 * self._delay)
        self._delay = min(self.MAX, doubled)


class RestartedProcess:
    """Keeps one process running. Never blocks."""

    death_signal = signal.SIGTERM  # ends the process if the supervisor dies

    def __init__(self, name: str, argv: Command, children: ProcessManager, descriptors: Collection[int] = ()) -> None:
        self._name = name
        self._start = partial(children.start, name, argv, descriptors=descriptors)
        self._backoff = Backoff()
        self.child: ChildProcess | None = None

    def ensure_running(self) -> None:
        """Start the process if it does not run, and the delay after its last exit is over."""
        if self.child is not None and not self.child.is_running:
            child = self.child
            self.child = None
            self._handle_exit(child)
        if self.child is None and self._backoff.may_start:
            try:
                self.child = self._start(parent_death_signal=self.death_signal)
            except OSError as error:
                logger.error("cannot start the %s process: %s", self._name, error)
                self._backoff.record_exit(time.monotonic())

    def _handle_exit(self, child: ChildProcess) -> None:
        logger.warning("%s process exited: %s", self._name, child.exit_reason)
        self._backoff.record_exit(child.start_time)

    def stop_within(self, grace: float, status: str) -> Iterator[str]:
        """Yield `status` until the process is gone."""
        while self.child is not None and not self.child.is_gone:
            self.child.stop(grace)
            yield status
