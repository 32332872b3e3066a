"""The commands of `--on-primary`, which run only while this node is the primary.

The commands never run on two nodes at once: ../DESIGN.md, "Commands that run only on the primary".
"""

import fcntl
import logging
import math
import os
import secrets
import time
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

from litefs_django.cluster.peers.control import ask_node
from litefs_django.health.rules import Problem, Rule
from litefs_django.ipc.node_file import RUN_ID_VARIABLE
from litefs_django.ipc.unfinished_tasks import Drain
from litefs_django.supervisor.processes.children import Backoff, ChildProcess, ProcessManager
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.processes.mount_watch import MountReport
from litefs_django.supervisor.supervisor_config import Command, SupervisorConfig
from litefs_django.system.errors import SupervisorError
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger(__name__)

# Seconds that commands go on while LiteFS does not answer: it restarts faster, and no other node takes over so soon.
_ROLE_TIMEOUT = 2.0
_ANSWER_TIMEOUT = 1.0
_MAX_FAILURES = 3  # in a row, until the status reports a command
_LOCK = "on_primary_lock"


class CommandRunner:
    """Runs one command: starts it, stops it, and restarts it when it exits. It has `stop_timeout` seconds to stop."""

    def __init__(self, name: str, argv: Command, children: ProcessManager, stop_timeout: float) -> None:
        self._name = name
        self._argv = argv
        self._children = children
        self._stop_timeout = stop_timeout
        self._backoff = Backoff()
        self._is_wanted = False  # in the last `update`
        self.child: ChildProcess | None = None  # until its whole group has ended
        self._is_stop_failure_logged = False  # for this child
        # A *run* lasts until the supervisor itself stops the command. Restarts after a crash belong to the same run.
        self._run_id = ""
        self._failures = 0  # in a row, in this run
        self._last_failure = ""

    def update(self, lock: int | None) -> None:
        """Start or stop the command if necessary. Does not block.

        `lock` is a descriptor that the command inherits, or None if it must not run.
        """
        is_wanted = lock is not None
        if is_wanted != self._is_wanted:
            self._is_wanted = is_wanted
            self._backoff = Backoff()
            self._begin_run()
        child = self.child
        if child is not None:
            should_run = is_wanted and not child.is_stopping
            if should_run:
                self._update_failures(child)
            # A command that has exited may have left processes in its group.
            if not should_run or not child.is_running:
                self._continue_stop(child)
        if self.child is None and lock is not None and self._backoff.may_start:
            self._start(lock)

    def _begin_run(self) -> None:
        self._run_id = secrets.token_hex(8)
        self._failures = 0

    def _update_failures(self, child: ChildProcess) -> None:
        if child.returncode == 0 or time.monotonic() > child.start_time + Backoff.HEALTHY:
            self._failures = 0
        elif not child.is_running:
            self._count_failure(f"keeps exiting ({child.exit_reason})")

    def _continue_stop(self, child: ChildProcess) -> None:
        if child.is_gone and child.is_running and not self._is_stop_failure_logged:
            self._is_stop_failure_logged = True
            logger.error("cannot stop %s: process %d hangs or runs as another user", self._name, child.pid)
        child.stop(self._stop_timeout)
        if child.is_gone and not child.is_running:
            logger.info("%s exited: %s", self._name, child.exit_reason)
            self._backoff.record_exit(child.start_time)
            self.child = None

    def _count_failure(self, text: str) -> None:
        self._last_failure = text
        self._failures += 1

    def problems(self) -> list[Problem]:
        if self._failures < _MAX_FAILURES:
            return []
        # The message leaves out the command's arguments, which may be secret.
        return [Rule.WORKER_EXITS.problem(f"The --on-primary command {self._name} {self._last_failure}.")]

    def restart(self) -> None:
        """Stop the command. `update` starts it again."""
        self._begin_run()
        if self.child is not None:
            self.child.stop(self._stop_timeout)

    def _start(self, lock: int) -> None:
        environment = {RUN_ID_VARIABLE: self._run_id}
        try:
            self.child = self._children.start(self._name, self._argv, environment=environment, descriptors=(lock,))
        except OSError as error:
            logger.error("cannot start %s: %s", self._name, error)
            self._count_failure(f"cannot start ({error.strerror})")
            self._backoff.record_exit(time.monotonic())
        else:
            self._is_stop_failure_logged = False
            logger.info("%s started: %s", self._name, " ".join(self._argv))


class OnPrimaryCommands:
    """All commands, named primary-1, primary-2, ... Use `children` and `update` in the main thread only."""

    def __init__(self, config: SupervisorConfig, children: ProcessManager, litefs: LiteFSProcess) -> None:
        self._config = config
        self._litefs = litefs
        self._lock = _NodeLock(config.run_path / _LOCK)
        self._primary_until = 0.0  # until then, this node counts as the primary without a new report
        # The end of the last pause; infinite during one. The switchover's thread sets it.
        self._resume_time = 0.0
        self._is_paused = False
        self._remote: _RemoteCommands | None = None  # a new one each time this node becomes the primary
        self._drain: Drain | None = None  # from `restart` until the old processes have ended
        self._is_restart_due = False
        self._commands = [
            CommandRunner(f"primary-{number}", argv, children, config.command_timeout)
            for number, argv in enumerate(config.on_primary, 1)
        ]

    @property
    def children(self) -> list[ChildProcess]:
        return [command.child for command in self._commands if command.child is not None]

    @property
    def are_running(self) -> bool:
        """True if commands run on this node, even those of an earlier litefs_run, or if they may start."""
        return self._lock.is_taken

    @property
    def orphans_lock(self) -> Path | None:
        """The lock file while processes of an earlier litefs_run hold it, which keeps new commands from starting."""
        return self._lock.path if self._lock.has_orphans else None

    def problems(self) -> list[Problem]:
        return [problem for command in self._commands for problem in command.problems()]

    def restart(self) -> None:
        """Stop the commands once their tasks have ended. They then start again. Returns at once."""
        self._is_restart_due = True
        self._drain = self._drain or Drain(self._config.run_path)

    def _continue_restart(self) -> None:
        if self._drain is None:
            return
        if self._is_restart_due and (not self._drain.has_tasks() or self._drain.is_late):
            self._is_restart_due = False
            for command in self._commands:
                command.restart()
        if not self._is_restart_due and not any(child.is_stopping for child in self.children):
            self._drain.close()
            self._drain = None

    def pause(self) -> None:
        """Stop the commands until `resume`. Returns at once."""
        self._resume_time = math.inf

    def resume(self) -> None:
        """Start paused commands again if this node is still the primary."""
        self._resume_time = min(self._resume_time, time.monotonic())

    def update(self, *, may_run: bool) -> None:
        """Start or stop the commands if necessary. Does not block."""
        self._lock.check_orphans()
        self._continue_restart()
        self._update_role(self._litefs.mount_report)
        may_run = may_run and not self._is_paused and time.monotonic() < self._primary_until
        lock = self._take_lock_to_run() if may_run and self._commands else None
        for command in self._commands:
            command.update(lock)
        if not may_run and not self.children:
            self._lock.release()

    def _update_role(self, report: MountReport) -> None:
        """Follow LiteFS's role."""
        if report.is_primary:
            self._primary_until = report.time + _ROLE_TIMEOUT
            # A report from before the end of a switchover may show a role that this node has handed over since.
            self._is_paused = report.time < self._resume_time
        else:
            # This node is a replica, or its LiteFS is down. The lease is then returned at once.
            self._primary_until = 0.0
            self._remote = None

    def _take_lock_to_run(self) -> int | None:
        """Take the lock. Return it once no commands run on other nodes, otherwise None.

        Invariant: a node asks the others only while it holds its own lock. Otherwise:

        1. Two nodes each consider themselves the primary.
        2. Each asks the other one, whose lock is still free.
        3. Both take their lock, and start the commands.
        """
        if not self._lock.take():
            return None
        if self._remote is None:
            self._remote = _RemoteCommands(self._config)
        return self._lock.descriptor if self._remote.ask_if_ended() else None


class _NodeLock:
    """The lock that the commands of this node inherit. Other threads may only read its attributes.

    `has_orphans` is True while processes of an earlier litefs_run still hold it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor: int | None = None  # while this process holds the lock
        self.has_orphans = not _is_free(path)
        self._is_wait_logged = False

    @property
    def is_taken(self) -> bool:
        # The file of a lock that this process holds may have been removed.
        return self.descriptor is not None or not _is_free(self.path)

    def check_orphans(self) -> None:
        if self.has_orphans:
            self.has_orphans = self.descriptor is None and not _is_free(self.path)

    def take(self) -> bool:
        """Return True if this process holds the lock now. Does not block."""
        if self.descriptor is None:
            self.descriptor = _take_lock(self.path)
        if self.descriptor is not None:
            self._is_wait_logged = False
            return True
        if not self._is_wait_logged:
            logger.info("waiting for processes of --on-primary commands that an earlier litefs_run has started")
            self._is_wait_logged = True
        return False

    def release(self) -> None:
        if self.descriptor is not None:
            os.close(self.descriptor)
            self.descriptor = None


class _RemoteCommands:
    """The commands that may still run on other nodes after this node has become the primary."""

    def __init__(self, config: SupervisorConfig) -> None:
        self._config = config
        self._deadline = time.monotonic() + config.command_timeout  # for a node that does not answer
        self._names = config.others if config.is_elected else []  # where they may run; only `_ask` replaces it
        self._asking: Future[None] | None = None
        self._is_logged = False

    def ask_if_ended(self) -> bool:
        """Return True if no commands run on other nodes. Does not block; call it repeatedly."""
        if self._names and (self._asking is None or self._asking.done()):
            with suppress(RuntimeError):  # out of threads: try again
                self._asking = run_in_thread(self._ask)
        return not self._names

    def _ask(self) -> None:
        self._names = [name for name in self._names if self._may_run_on(name)]
        if self._names and not self._is_logged:
            self._is_logged = True
            logger.info(
                "waiting for the --on-primary commands of %s to end (%g s if a node does not answer)",
                ", ".join(self._names),
                self._config.command_timeout,
            )

    def _may_run_on(self, name: str) -> bool:
        # If the node does not answer, the deadline decides.
        with suppress(SupervisorError):
            return bool(ask_node(self._config.peers, name, "commands", timeout=_ANSWER_TIMEOUT))
        return time.monotonic() < self._deadline


def _is_free(path: Path) -> bool:
    descriptor = _take_lock(path)
    if descriptor is None:
        return False
    os.close(descriptor)
    return True


def _take_lock(path: Path) -> int | None:
    """Return a descriptor that holds the lock until it and all its copies are closed. None if the lock is taken."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError:  # out of descriptors
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        return None
    return descriptor
