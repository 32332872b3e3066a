"""Replaces the workers of a former primary's server.

A worker's memory misses the changes on the new primary, and would be out of date if this node got the role again. This
is no reload of the release, so it excuses no silence of the server, and restarts no command.

On SIGHUP, gunicorn stops its workers before the new ones have loaded the site, and visitors wait for that. So it gets
SIGTTIN, which adds a worker, and once that one answers, SIGTTOU, which ends the oldest. Other servers get SIGHUP.
"""

import logging
import os
import signal
import time
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path

from litefs_django.cluster.peers.applications import PROCESS_HEADER, health_check
from litefs_django.supervisor.processes.application import ApplicationProcess
from litefs_django.supervisor.processes.children import ChildProcess
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.processes import read_processes
from litefs_django.system.threads import call_for_each, run_in_thread

logger = logging.getLogger(__name__)

# Seconds.
_TIMEOUT = 120.0  # for one worker to answer
_INTERVAL = 0.25  # between two rounds of health checks
_ANSWER_TIMEOUT = 0.5

_CHECKS = ("1", "2", "3", "4")  # at once, because the kernel may prefer one worker

_GUNICORN = b"gunicorn"
# Programs that always replace their workers after SIGHUP, so it may also reach them through a wrapper.
_RELOADING_SERVERS = {_GUNICORN, b"litefs_django.deploy.on_machine.server"}
# These do so only if they have worker processes. Otherwise they have no handler, and the signal ends them.
_SERVERS_WITH_WORKERS = {b"granian", b"hypercorn", b"uvicorn"}


class _Abandoned(Exception):
    """The workers cannot be replaced one at a time."""


class WorkerReplacement:
    """Call `update` regularly, in the main thread. A replacement has a thread of its own."""

    def __init__(self, config: SupervisorConfig, litefs: LiteFSProcess, app: ApplicationProcess) -> None:
        self._config = config
        self._litefs = litefs
        self._app = app
        self._has_served_as_primary = False
        self._is_stopping = False
        self._is_running = False

    @property
    def is_pending(self) -> bool:
        """True while workers run that have served as the primary."""
        return self._is_running or (self._has_served_as_primary and not self._is_stopping)

    def update(self, *, is_stopping: bool) -> None:
        self._is_stopping = is_stopping
        server = self._app.application
        if server is None or is_stopping:
            return
        if self._litefs.mount_report.is_primary:
            self._has_served_as_primary = True
        elif self._has_served_as_primary and self._has_other_primary() and not self._is_running:
            self._is_running = True
            try:
                run_in_thread(partial(self._replace, server))
            except RuntimeError:  # the process has too many threads; the next call tries again
                self._is_running = False
            else:
                self._has_served_as_primary = False

    def _has_other_primary(self) -> bool:
        report = self._litefs.mount_report
        return not report.is_primary and report.primary not in (None, self._config.name)

    def _replace(self, server: ChildProcess) -> None:
        try:
            if _reloads_on_hangup(server.pid):
                logger.info("replacing the server's workers, which have served as the primary")
                self._replace_gently_if_possible(server)
        except Exception:
            logger.exception("cannot replace the server's workers")
        finally:
            self._is_running = False

    def _replace_gently_if_possible(self, server: ChildProcess) -> None:
        try:
            master = self._find_gunicorn(server)
            for _ in _children_of(master):
                self._replace_oldest(master)
        except ProcessLookupError:
            # A deploy has replaced the whole server.
            pass
        except _Abandoned, PermissionError:
            if not self._is_stopping:
                # SIGHUP also resets the number of workers.
                server.send_signal(signal.SIGHUP)

    def _find_gunicorn(self, server: ChildProcess) -> int:
        """Return the master process of the gunicorn that answers. `server` may be a wrapper around it.

        Raise ProcessLookupError if that gunicorn has only just started.
        """
        if self._config.name not in self._config.applications or not _programs_of(server.pid) & _RELOADING_SERVERS:
            raise _Abandoned
        older = {process.pid for process in read_processes()}
        deadline = time.monotonic() + _TIMEOUT
        while not (workers := self._ask_workers()):
            self._pause(deadline)
        # A proxy at the node's URL may have asked any server.
        parents = (each.parent for each in read_processes() if each.pid in workers and each.session == server.pid)
        for parent in parents:
            if parent not in older:
                raise ProcessLookupError
            # Without a handler, SIGTTIN would stop the process.
            if _GUNICORN in _programs_of(parent) and signal.SIGTTIN in _caught_signals(parent):
                return parent
        raise _Abandoned

    def _replace_oldest(self, master: int) -> None:
        deadline = time.monotonic() + _TIMEOUT
        older = _children_of(master)
        os.kill(master, signal.SIGTTIN)
        has_answered = False
        while not has_answered:
            self._pause(deadline)
            answering = self._ask_workers()
            added = _children_of(master) - older
            # After a reload, gunicorn has its usual number of workers again, and SIGTTOU would lower that.
            if len(added) > 1:
                raise _Abandoned
            has_answered = bool(added & answering)
            os.kill(master, 0)  # raises an error if it has ended
        os.kill(master, signal.SIGTTOU)
        # gunicorn may merge or reorder signals that it has not handled yet.
        self._pause(deadline)

    def _pause(self, deadline: float) -> None:
        time.sleep(_INTERVAL)
        # Without a primary, this node may be the next one, and no old worker may run a view then.
        if time.monotonic() > deadline or self._is_stopping or not self._has_other_primary():
            raise _Abandoned

    def _ask_workers(self) -> set[int]:
        """Return the processes that answer some health checks."""
        answers = call_for_each(_CHECKS, lambda _: self._ask_worker(), _ANSWER_TIMEOUT)
        return {pid for pid in answers.values() if pid is not None}

    def _ask_worker(self) -> int | None:
        url = self._config.applications[self._config.name]
        try:
            with health_check(url, "liveness", _ANSWER_TIMEOUT, self._config.https_identity) as response:
                return int(response.headers.get(PROCESS_HEADER, ""))
        except OSError, HTTPException, ValueError:
            return None


def _children_of(pid: int) -> set[int]:
    return {process.pid for process in read_processes() if process.parent == pid}


def _programs_of(pid: int) -> set[bytes]:
    """Return the words of a process's command, without their directories."""
    with suppress(OSError):  # it has just ended
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        # A server may have set its title, as in "gunicorn: master [...]".
        return {os.path.basename(word.partition(b":")[0]) for word in words}
    return set()


def _caught_signals(pid: int) -> set[int]:
    with suppress(OSError):  # it has just ended
        mask = int(Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0], 16)
        return {number for number in signal.Signals if mask >> (number - 1) & 1}
    return set()


def _reloads_on_hangup(pid: int) -> bool:
    """Return True if the process is such a server now. A script may have replaced itself with one."""
    caught = _caught_signals(pid)
    # While the server starts, it has no handler yet.
    if signal.SIGHUP not in caught:
        return False
    # This is "exe" if the link cannot be read, as for a process of another user.
    executable = os.path.basename(os.path.realpath(f"/proc/{pid}/exe"))
    if executable.startswith("uwsgi"):
        # Without a master process, uWSGI exits in its handler. Only a master catches SIGQUIT.
        return signal.SIGQUIT in caught
    programs = _programs_of(pid)
    # A wrapper, such as `uv run`, has a handler in any case.
    has_workers = executable.startswith("python") and programs & _SERVERS_WITH_WORKERS
    return bool(has_workers or programs & _RELOADING_SERVERS)
