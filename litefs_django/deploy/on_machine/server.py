"""The application of litefs_run: keeps the server of the current release running (../DESIGN.md, "The server").

litefs_run keeps running across releases. So a deploy does not restart this process. It changes files and links, from
which orders.py derives what should run.
"""

import json
import logging
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from pathlib import Path

from litefs_django.deploy import layout
from litefs_django.deploy.journal import log_to_journal, to_journal
from litefs_django.deploy.on_machine.changes import Changes
from litefs_django.deploy.on_machine.machine_files import read_manifest, read_number, read_text, read_variables
from litefs_django.deploy.on_machine.orders import Order, Peers, ReaderSource, ServerState, read_order
from litefs_django.deploy.on_machine.preloading import Preloaded, Spawn, has_memory_for
from litefs_django.deploy.on_machine.ready_lease import ReadyLease
from litefs_django.deploy.on_machine.reporter import Reporter
from litefs_django.deploy.on_machine.sharing import mount_shared
from litefs_django.deploy.on_machine.status_socket import serve_status
from litefs_django.deploy.on_machine.waiting_room import WaitingRoom
from litefs_django.deploy.pausing import Point
from litefs_django.deploy.this_site import here
from litefs_django.supervisor.os_signals import FORWARDED
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.errors import SupervisorError
from litefs_django.system.paths import exists

logger = logging.getLogger(__name__)

_START_TIMEOUT = 120.0  # seconds
_PRELOAD_TIMEOUT = 25.0  # for each of two stages; with _START_TIMEOUT, they fit into the 180 s of machine.sh
_RETRY_DELAY = 30.0  # after a release has failed to start
_PRELOADED_SIZE = 2  # in servers, for each pair of a gunicorn and a command, which is smaller
_BACKLOG = 4096  # connections
_READY = "ready"  # begins the name of the file that a gunicorn creates once it has loaded the site
# gunicorn takes its LISTEN_FDS sockets from descriptor 3 upwards, as systemd passes them (sd_listen_fds(3)).
_SOCKET = 3  # from litefs-site.socket
_SECOND_SOCKET = 4  # for the requests that have waited, and for the readiness check


class _OrderChanged(Exception):
    """Ends a wait of ServerRunner, which then starts again with the new order."""


class _Step(Enum):
    """The processes that a hold starts, in their order."""

    COPY = auto()
    READER = auto()
    MIGRATE = auto()
    SERVER = auto()


def _listen(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    path.chmod(0o600)
    listener.listen(_BACKLOG)
    return listener


def _spawn_migrate(release: Path, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
    command = [*to_journal("migrate", "info"), str(release / "run"), "python", "manage.py", "litefs_migrate"]
    return subprocess.Popen(command, env={**os.environ, **variables})


def _spawn_copy(release: Path, aliases: Sequence[str] | None, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
    command = [str(release / "run"), "python", "manage.py", "litefs_deploy", "--task=copy_for_reading"]
    environment = {**os.environ, **variables}
    with tempfile.TemporaryFile() as arguments:
        arguments.write(json.dumps({"aliases": aliases}).encode())
        arguments.seek(0)
        return subprocess.Popen(command, env=environment, stdin=arguments, stdout=subprocess.DEVNULL)


def _spawn_server(release: Path, listener: socket.socket, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
    variables = {**variables, "LISTEN_FDS": "2", "LITEFS_READS_FILE": str(here.reads_marker(release))}
    return _spawn_gunicorn(release, listener, variables, descriptor=_SECOND_SOCKET)


def _spawn_reader(release: Path, source: ReaderSource, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
    # application.py recognizes a reader by LITEFS_COPY_PATH, even if that is empty.
    variables = {**variables, "LISTEN_FDS": "1", "LITEFS_COPY_PATH": ""}
    if source is ReaderSource.COPY:
        variables["LITEFS_COPY_PATH"] = str(here.READER_COPY)
    else:
        # Writes wait for the last requests of the reader on the mount, and a stream never ends.
        variables["GUNICORN_CMD_ARGS"] = "--graceful-timeout=5"
    # The socket replaces systemd's, so the reader gets requests only from the waiting room.
    with _listen(_reader_socket(source)) as listener:
        return _spawn_gunicorn(release, listener, variables, settings=layout.READER_SETTINGS)


def _reader_socket(source: ReaderSource) -> Path:
    return here.RUN / f"{source}.socket"


def _spawn_gunicorn(
    release: Path,
    listener: socket.socket,
    variables: Mapping[str, str],
    *,
    descriptor: int = _SOCKET,
    settings: str = layout.SETTINGS_MODULE,
) -> subprocess.Popen[bytes]:
    """Start gunicorn with `listener` as this descriptor."""
    # Popen can neither renumber a descriptor nor put the child's pid into a variable. So a shell does both,
    # and gets the listener as its stdin. It also sets the settings module, which `run` would overwrite.
    script = f'DJANGO_SETTINGS_MODULE=$1 LISTEN_PID=$$ exec gunicorn --config "$0" {descriptor}<&0 < /dev/null'
    command = [str(release / "run"), "sh", "-c", script, str(release / "gunicorn.conf.py"), settings]
    environment = {**os.environ, **variables}
    return subprocess.Popen(command, env=environment, stdin=listener.fileno(), pass_fds=[_SOCKET])


class ServerRunner:
    """Starts and stops processes until they match the order, which a deploy gives through files.

    The server is the site's gunicorn. The reader is a second one that cannot write, and answers READS during a hold.
    A deploy with a hold gives these orders, and waits for each result in SERVER_STATUS or READER_STATUS:

        serving, reader MOUNT   a reader starts beside the server, and the later processes are preloaded
        held, reader MOUNT      the room opens, and the server stops
        held, reader COPY       a reader on the copies replaces the one on the mount
        serving, a new release  the new server migrates and starts, takes the waiting requests, and ends the reader

    A site without READS gets no reader. The first order then only preloads, and the deploy leaves out the third.

    Each method that waits raises _OrderChanged as soon as the order changes, and `run` begins again. So the fields
    must describe the real processes at each wait. Only the main thread writes them.
    """

    def __init__(
        self,
        peers: Peers,
        reporter: Reporter,
        room: WaitingRoom,
        second_socket: socket.socket,
        changes: Changes,
        run_path: Path,
    ) -> None:
        self._peers = peers
        self._reporter = reporter
        self._room = room
        self._second_socket = second_socket
        self._changes = changes
        self._run_path = run_path
        self._is_stopping = False  # never reset
        self._server: subprocess.Popen[bytes] | None = None  # None after a planned stop, but not after a crash
        self._last_release: Path | None = None  # of the last server; readers use it, also after that has stopped
        self._last_start = (0, "")  # the generation and the variables with which that server has started
        self._reader: subprocess.Popen[bytes] | None = None
        self._reader_source = ReaderSource.UNSET  # kept after a failed start, so that it is not repeated
        self._ending: list[subprocess.Popen[bytes]] = []  # have received SIGTERM, but still run
        self._preloaded: dict[_Step, Preloaded] = {}  # those that are still paused
        self._owes_copies = False  # True if the deploy leaves the reader's copies to this process
        self._order = self._receive_order()  # the one that is being carried out

    def has_server(self) -> bool:
        """Return True if a server runs, as the main thread has last seen it. Any thread may call this."""
        server = self._server
        return server is not None and server.returncode is None

    def on_signal(self, number: int, frame: object) -> None:
        """Stop after SIGTERM. Pass any other signal on to the server."""
        if number == signal.SIGTERM:
            self._is_stopping = True
        elif self._server is not None:
            self._server.send_signal(number)

    def run(self) -> None:
        """Follow the orders until SIGTERM, or until the node must restart to change whether it can be the primary."""
        while True:
            self._order = self._receive_order()
            try:
                if self._order.state == "serving":
                    self._serve()
                elif self._order.state == "stopped":
                    self._stop_server()
                    return
                else:
                    self._stop_server()
                    self._idle()
            except _OrderChanged:
                continue

    def _stop_server(self) -> None:
        """Stop the server, and wait for its exit. During a hold, the waiting room takes over."""
        order = self._order
        # This comes first, because the server accepts no request while it finishes its last ones.
        self._reporter.set_server(order.state, order.release, is_held=order.state != "outdated")
        if order.state == "held":
            self._room.open()
        else:
            self._room.release(has_server=False)
        if order.state != "held" or order.reader is ReaderSource.FORBIDDEN:
            self._end_reader()
        # Without a deploy, a pinned machine may be held for days.
        if order.state != "held" or not exists(here.LOCK_TOKEN):
            self._discard(*self._preloaded)
        self._end(self._server)
        self._server = None
        self._wait_for_exits()

    def _idle(self) -> None:
        """Run at most a reader, until the order changes."""
        if self._order.reader is ReaderSource.COPY:
            self._replace_reader()
        elif self._order.reader is ReaderSource.FORBIDDEN:
            write_atomically(here.READER_STATUS, f"{ReaderSource.FORBIDDEN} failed")
        self._write_state(self._order.state)
        self._sleep(math.inf)

    def _receive_order(self) -> Order:
        """Read the order. After SIGTERM, or after an order to stop, each further one is "stopped", too."""
        order = read_order(self._peers)
        if order.state == "stopped" and not self._is_stopping:
            # The script `start` compares this file with the machine's own generation.
            write_atomically(here.NEWEST_GENERATION, str(self._peers.newest))
            self._is_stopping = True
        return Order("stopped", order.release, order.generation) if self._is_stopping else order

    def _serve(self) -> None:
        """Keep a server of the ordered release running, until the order changes."""
        # Only this start is planned. A later one follows a failure, which lasts until a server runs.
        self._reporter.set_server("starting", self._order.release, is_held=self._server is None)
        if self._server is None:
            if self._reader_source is ReaderSource.MOUNT and self._last_release != self._order.release:
                # The reader's old code would see the migrations.
                self._end_reader()
            self._wait_for_exits()
        while True:
            has_started = self._start_release()
            if has_started:
                self._announce_server()
                self._wait_until(self._is_server_gone)
            else:
                self._reporter.set_server("failed", self._order.release, is_held=False)
                self._discard(*self._preloaded)
                self._write_state("failed")
                self._sleep(_RETRY_DELAY)

    def _start_release(self) -> bool:
        """Migrate and start the ordered release, unless it runs already. Return False if that fails."""
        if self._last_release == self._order.release and not (self._is_server_gone() or self._has_old_variables()):
            return True
        self._write_state("starting")
        try:
            mount_shared(self._order.release, self._run_path)
        except (OSError, SupervisorError) as error:
            logger.error("cannot mount the shared directories: %s", error)
            return False
        if not self._migrate():
            return False
        return self._replace_server()

    def _has_old_variables(self) -> bool:
        """Return True if the variables have changed, and the switch that follows this has come."""
        generation, variables = self._last_start
        return generation != self._order.generation and variables != read_variables()

    def _is_server_gone(self) -> bool:
        return self._server is None or self._server.poll() is not None

    def _announce_server(self) -> None:
        """Pass the waiting requests to the running server, and keep only the reader that the order wants."""
        self._room.release(has_server=True)
        self._reporter.set_server("serving", self._order.release, is_held=False)
        prepares_hold = self._order.reader is ReaderSource.MOUNT
        # A reader on the copies is left from the last hold, so its data is out of date.
        if not prepares_hold or self._reader_source is ReaderSource.COPY:
            self._end_reader()
            self._discard(*self._preloaded)
        self._write_state("serving")
        if prepares_hold:
            self._prepare_hold()
        elif exists(here.READER_COPY):
            # The last reader uses the copies until it exits.
            self._wait_for_exits()
            shutil.rmtree(here.READER_COPY, ignore_errors=True)

    def _migrate(self) -> bool:
        """Run litefs_migrate, unless the deploy has found nothing to migrate here. Return False if it fails."""
        if self.has_server() and read_number(here.MIGRATED) == self._order.generation:
            return True
        release = self._order.release
        return self._await_success(self._resume(_Step.MIGRATE, release) or _spawn_migrate(release, {}))

    def _await_success(self, process: subprocess.Popen[bytes], is_useless: Callable[[], bool] = lambda: False) -> bool:
        """Wait for the exit, and return True after the code 0. End the process if the wait ends before that."""
        try:
            self._wait_until(lambda: process.poll() is not None or is_useless())
        finally:
            self._end(process)
        return process.returncode == 0

    def _replace_server(self) -> bool:
        """Start the new server on the same sockets. Stop the old one once the new one has loaded the site."""
        release = self._order.release
        start = (self._order.generation, read_variables())
        spawn = partial(_spawn_server, release, self._second_socket)
        process = self._resume(_Step.SERVER, release) or self._start_gunicorn(spawn)
        if process is None:
            return False
        self._end(self._server)
        self._server = process
        self._last_start = start
        if self._last_release is not None and self._last_release != release:
            here.reads_marker(self._last_release).unlink(missing_ok=True)
        self._last_release = self._order.release
        return True

    def _prepare_hold(self) -> None:
        """Start a reader if the running release has READS, preload the later processes, and report to the deploy."""
        release = self._order.release
        if exists(here.reads_marker(release)):
            self._replace_reader()
            return
        assert self._server is not None
        self._discard(*self._preloaded)  # of an earlier hold
        self._preload(release, self._server, has_reader=False)
        write_atomically(here.READER_STATUS, f"{ReaderSource.MOUNT} unneeded")

    def _replace_reader(self) -> None:
        """Start the reader of the order, with the last server's release, and report the result to the deploy."""
        source = self._order.reader
        if source != self._reader_source and self._last_release is not None:
            process = self._start_reader(self._last_release, source)
            self._room.reader = _reader_socket(source) if process else None
            self._end(self._reader)
            self._reader = process
            self._reader_source = source
            if source is ReaderSource.MOUNT and process:
                self._preload(self._last_release, process, has_reader=True)
        if source is ReaderSource.COPY:
            # The deploy migrates after this report, so the reader on the mount must be gone by then.
            self._wait_for_exits()
        state = "serving" if self._reader else "failed"
        if source is ReaderSource.MOUNT:
            self._owes_copies = _Step.COPY in self._preloaded
            state = "preloaded" if self._owes_copies else state
        write_atomically(here.READER_STATUS, f"{source} {state}")

    def _start_reader(self, release: Path, source: ReaderSource) -> subprocess.Popen[bytes] | None:
        if source is ReaderSource.MOUNT:
            self._discard(*self._preloaded)  # of an earlier hold
        elif self._owes_copies:
            if not self._make_copies(release):
                return None
        elif source is ReaderSource.COPY and exists(here.READER_COPY / layout.UNCOPIED):
            # The task was preloaded before this process restarted, so nothing makes the copies.
            return None
        return self._resume(_Step.READER, release) or self._start_gunicorn(partial(_spawn_reader, release, source))

    def _make_copies(self, release: Path) -> bool:
        """Run the preloaded task `copy_for_reading`. Return False if it fails."""

        def is_outdated() -> bool:
            # A deploy that has lost this machine goes on to migrate.
            return self._peers.newest > self._order.generation

        write_atomically(here.READER_STATUS, "copying")
        process = self._resume(_Step.COPY, release)
        return process is not None and self._await_success(process, is_outdated) and not is_outdated()

    def _preload(self, old: Path, gunicorn: subprocess.Popen[bytes], *, has_reader: bool) -> None:
        """Start the processes of the hold that the deploy has planned, and wait until they pause.

        `gunicorn` runs the `old` release, and shows how much memory the site needs.
        """
        plan = read_text(here.HOLD_PLAN)
        pairs = 2 if has_reader else 1
        if not plan or not has_memory_for(pairs * _PRELOADED_SIZE, like=gunicorn.pid):
            return
        fields = json.loads(plan)
        new = old.with_name(fields["release"])
        # The site may use its shared directories while it loads, and new ones are mounted only after the switch.
        if read_manifest(new).get("shared") == read_manifest(old).get("shared"):
            self._preloaded[_Step.MIGRATE] = Preloaded(new, partial(_spawn_migrate, new), Point.CONNECTED)
            self._preloaded[_Step.SERVER] = Preloaded(new, partial(_spawn_server, new, self._second_socket))
        if has_reader:
            self._preloaded[_Step.COPY] = Preloaded(old, partial(_spawn_copy, old, fields["aliases"]))
        self._await_pauses()
        if _Step.COPY in self._preloaded:
            # The reader needs that task's files to choose its databases, so it must not start earlier.
            self._preloaded[_Step.READER] = Preloaded(old, partial(_spawn_reader, old, ReaderSource.COPY))
            self._await_pauses()

    def _await_pauses(self) -> None:
        """Wait for the preloaded processes, and discard those that have not paused at their point."""
        self._wait_until(lambda: not any(each.is_loading() for each in self._preloaded.values()), _PRELOAD_TIMEOUT)
        self._discard(*(step for step, each in self._preloaded.items() if not each.is_usable()))

    def _resume(self, step: _Step, release: Path) -> subprocess.Popen[bytes] | None:
        """Let the preloaded process for this step and release run. Return it, or None if there is none."""
        preloaded = self._preloaded.get(step)
        if preloaded is None or preloaded.release != release or not preloaded.is_usable():
            return None
        return self._preloaded.pop(step).resume()

    def _discard(self, *steps: _Step) -> None:
        for step in steps:
            self._preloaded.pop(step).discard()

    def _end_reader(self) -> None:
        here.READER_STATUS.unlink(missing_ok=True)
        self._room.reader = None
        self._end(self._reader)
        self._reader = None
        self._reader_source = ReaderSource.UNSET

    def _start_gunicorn(self, spawn: Spawn) -> subprocess.Popen[bytes] | None:
        """Start a gunicorn. Return it once it has loaded the site, or else None."""
        for stale in here.RUN.glob(f"{_READY}*"):
            stale.unlink()
        # Each start has its own name, because a late worker of another start creates its file again.
        ready = here.RUN / f"{_READY}-{time.monotonic_ns()}"
        process = spawn({"LITEFS_READY_FILE": str(ready)})
        is_ready = False
        try:
            self._wait_until(lambda: exists(ready) or process.poll() is not None, _START_TIMEOUT)
            is_ready = exists(ready) and process.poll() is None
        finally:
            if not is_ready:
                self._end(process)
        return process if is_ready else None

    def _end(self, process: subprocess.Popen[bytes] | None) -> None:
        """Send SIGTERM, without waiting for the exit."""
        if process is not None and process.poll() is None:
            process.terminate()
            self._ending.append(process)

    def _wait_for_exits(self) -> None:
        self._wait_until(lambda: not self._ending)

    def _sleep(self, seconds: float) -> None:
        self._wait_until(lambda: False, seconds)

    def _wait_until(self, condition: Callable[[], bool], timeout: float = math.inf) -> None:
        """Wait for the condition or the timeout. Raise _OrderChanged if the order changes first."""
        deadline = time.monotonic() + timeout
        while not condition() and time.monotonic() < deadline:
            self._changes.wait(deadline - time.monotonic())
            self._ending = [process for process in self._ending if process.poll() is None]
            if self._receive_order() != self._order:
                raise _OrderChanged

    def _write_state(self, state: ServerState) -> None:
        release = self._order.release.name
        generation = self._order.generation
        hint = " (this machine has missed a deploy: see `litefs_deploy status`)" if state == "outdated" else ""
        level = logging.WARNING if state in ("failed", "outdated") else logging.INFO
        logger.log(level, "release %s: %s%s", release, state, hint)
        write_atomically(here.SERVER_STATUS, f"{state} {release} {generation}\n")


def main() -> None:
    log_to_journal("server")
    os.umask(0o022)  # Caddy opens the files of this process. The script `run` sets the site's own again.
    config = SupervisorConfig.read(Path(sys.argv[1], "node.json"))
    changes = Changes(here.CURRENT, here.HOLD_REQUESTS, here.RUN / _READY)
    changes.include_signals()
    peers = Peers(config, changes.wake)
    reporter = Reporter(config, peers)
    room = WaitingRoom(socket.socket(fileno=_SOCKET), here.SERVER_SOCKET)
    runner = ServerRunner(peers, reporter, room, _listen(here.SERVER_SOCKET), changes, config.run_path)
    for number in (signal.SIGTERM, *FORWARDED):
        signal.signal(number, runner.on_signal)
    peers.start()
    lease = ReadyLease(here.READY_SECONDS, here.SERVER_SOCKET, runner.has_server)
    lease.start()
    reporter.start()
    serve_status(here.STATUS_SOCKET, config)
    runner.run()
    room.close()
    # A stop can fit between two checks, and all Caddys would still find this machine ready.
    lease.check()


if __name__ == "__main__":
    main()
