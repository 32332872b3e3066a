"""The restore, the migrations and the application. litefs_run exits when one fails, or the application exits."""

import logging
import math
import os
import signal
import time
from collections.abc import Callable, Generator

from litefs_django.ipc import skipped_writes, supervised
from litefs_django.supervisor.processes.children import Backoff, ChildProcess, ProcessManager
from litefs_django.supervisor.processes.first_sync import format_elapsed
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import Command, SupervisorConfig
from litefs_django.system.errors import ProcessFailed, SupervisorError

logger = logging.getLogger(__name__)

_APPLICATION = "app"
_FIRST_SYSTEMD_SOCKET = 3


class ApplicationProcess:
    """Runs one command at a time; `child` is its process, also after the exit."""

    def __init__(self, config: SupervisorConfig, children: ProcessManager, litefs: LiteFSProcess) -> None:
        self._config = config
        self._children = children
        self._litefs = litefs
        self._sockets = _sockets_from_systemd()
        self._is_reload_requested = False
        self._loader: ChildProcess | None = None
        self.signalled_at = -math.inf  # after a signal, the server may load the project again
        self.child: ChildProcess | None = None

    @property
    def application(self) -> ChildProcess | None:
        """The application's process, also after its exit; None before its start."""
        return self.child if self.child is not None and self.child.name == _APPLICATION else None

    @property
    def is_serving(self) -> bool:
        return self.application is not None and self.application.is_running

    @property
    def exit_code(self) -> int:
        """Exit code of litefs_run after SIGTERM: the application's, or 0 if SIGTERM killed it."""
        code = self.application.returncode if self.application is not None else None
        return 0 if code in (None, -signal.SIGTERM) else _shell_exit_code(code)

    def try_new_release(self) -> None:
        """Start litefs_reload, which calls `request_reload` through the control socket if the release can start."""
        if self.is_serving:
            try:
                self._children.start("reload", self._config.reload)
            except OSError as error:
                logger.error("cannot start litefs_reload, so the server is not reloaded: %s", error)

    def request_reload(self) -> str:
        """Let the main loop reload the server. Thread-safe. Raise SupervisorError if it is not running."""
        if not self.is_serving:
            raise SupervisorError(f"The server of {self._config.name} is not running, so nothing was reloaded.")
        self._is_reload_requested = True
        return "The release can start. Reloading the server."

    def take_reload_request(self) -> bool:
        """Return True once after `request_reload`."""
        if not self._is_reload_requested:
            return False
        self._is_reload_requested = False
        return True

    def repeat_skipped_writes(self, *, is_stopping: bool) -> None:
        """On the primary, load the site once more if it has skipped writes while it loaded. Call this regularly.

        In a rolling update, each node starts as a replica, so no other process would make the new release's writes. A
        process of its own works with each server, and adds no pause to a failover.
        """
        is_loading = self._loader is not None and self._loader.is_running
        if is_stopping or is_loading or not self.is_serving or not self._litefs.mount_report.is_primary:
            return
        if not skipped_writes.take(self._config.run_path):
            return
        logger.info("loading the site once more, for the writes that it has skipped on a replica")
        command = (*self._config.reload, "--only-load")
        try:
            # With this variable, the process notes the writes again if the node has lost its role meanwhile.
            self._loader = self._children.start("load", command, environment={supervised.VARIABLE: "1"})
        except OSError as error:
            logger.error("cannot load the site, so its skipped writes are not made: %s", error)

    def restore(self) -> Generator[str]:
        """Run litefs_recover: it fills empty databases on the primary, and waits for that on replicas."""
        child = yield from self._run(
            "recover", self._config.restore, lambda: "restoring the databases if they are empty"
        )
        if child.returncode:
            raise ProcessFailed('The check or the restore of LITEFS["BACKUP"] failed.', "recover")

    def migrate(self) -> Generator[str]:
        """Run litefs_migrate: it migrates on the primary and waits for the migrations on replicas."""
        start = time.monotonic()

        def status() -> str:
            if self._litefs.mount_report.is_primary:
                return "running migrations"
            missing = "the primary's migrations" if self._litefs.mount_report.is_up else "LiteFS, to migrate"
            return f"waiting for {missing} {format_elapsed(time.monotonic() - start)}"

        child = yield from self._run("migrate", self._config.migrate, status)
        while not child.is_gone:
            child.stop()
            yield "stopping processes started by the migrations"
        if child.returncode:
            raise ProcessFailed("The migrations failed.", "migrate")

    def run_application(self) -> Generator[str, None, int]:
        """Run the application and return its exit code."""
        child = yield from self._run(_APPLICATION, self._config.application, self._application_status)
        assert child.returncode is not None
        return _shell_exit_code(child.returncode)

    def _application_status(self) -> str:
        report = self._litefs.mount_report
        if not report.is_up:
            return "application running, LiteFS is down"
        if report.is_primary:
            return "application running, this node is the primary"
        if report.primary is None:
            return "application running, no primary is known yet"
        return f"application running, this node is a replica of {report.primary}"

    def _run(self, name: str, argv: Command, status: Callable[[], str]) -> Generator[str, None, ChildProcess]:
        """Run a command until it exits. Restart it after SIGBUS.

        SQLite maps the -shm file into memory, so an exit of LiteFS can kill processes that use the database.
        """
        label = "application" if name == _APPLICATION else f"litefs_{name}"
        backoff = Backoff()
        while True:
            try:
                child = self._children.start(
                    name,
                    argv,
                    parent_death_signal=signal.SIGTERM,
                    environment={supervised.VARIABLE: "1"},
                    is_logged=name != _APPLICATION,
                    descriptors=self._sockets if name == _APPLICATION else (),
                )
            except OSError as error:
                raise SupervisorError(f"Cannot start {argv[0]!r}: {error}.") from error
            self.child = child
            while child.is_running:
                yield status()
            logger.info("%s exited: %s", label, child.exit_reason)
            if child.returncode != -signal.SIGBUS:
                return child
            backoff.record_exit(child.start_time)
            while not (child.is_gone and backoff.may_start and self._litefs.mount_report.is_up):
                if not child.is_gone:
                    child.stop()
                yield f"restarting {label} once LiteFS is up"


def _sockets_from_systemd() -> range:
    """Return the descriptors of a socket unit (sd_listen_fds(3)). Requests wait in them while the node restarts.

    LISTEN_PID remains the supervisor's, so the server's command must name them, like gunicorn's `--bind fd://3`.
    """
    count = os.environ.get("LISTEN_FDS", "")
    if os.environ.get("LISTEN_PID") != str(os.getpid()) or not count.isdecimal():
        return range(0)
    return range(_FIRST_SYSTEMD_SOCKET, _FIRST_SYSTEMD_SOCKET + int(count))


def _shell_exit_code(code: int) -> int:
    """Return 128 + N for a process killed by signal N."""
    return code if code >= 0 else 128 - code
