"""LeaseProcess with small programs instead of the real process, which tests/cluster/raft/test_raft.py runs."""

import json
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from litefs_django.ipc.node_file import NodeFileLeaseWriter, NodeFileWriter, boottime_ns
from litefs_django.supervisor.processes import lease_process
from litefs_django.supervisor.processes.children import ProcessManager
from litefs_django.supervisor.processes.lease_process import LeaseProcess
from litefs_django.supervisor.processes.output import Output
from litefs_django.supervisor.supervisor_config import LeaseCommand
from litefs_django.system import unix_socket
from litefs_django.system.errors import SupervisorError
from tests.support.machine import wait_until

SLEEP = "import time; time.sleep(60)"


class SupervisedLease:
    """A lease process that runs `code`, and the supervisor's part around it."""

    def __init__(self, code: str, run_path: Path, logged: list[str]) -> None:
        self.output = Output("web1", os.open(os.devnull, os.O_WRONLY))
        self.children = ProcessManager(self.output)
        self.path = run_path / "lease"
        self.listener = unix_socket.listen(self.path)
        self.logged = logged
        self.node_file = NodeFileWriter(run_path)
        self.words = NodeFileLeaseWriter(run_path)
        self.woken = threading.Event()
        command = (sys.executable, "-c", code, str(self.listener.fileno()))
        spec = LeaseCommand(command=command, listener=self.listener.fileno(), path=self.path, ttl=3.0)
        self.process = LeaseProcess(spec, self.children, self.node_file, self.woken.set)

    def tick(self) -> None:
        self.children.reap()
        self.process.ensure_running()

    def tick_until(self, condition: Callable[[], object], what: str) -> None:
        def holds() -> bool:
            self.tick()
            return bool(condition())

        wait_until(holds, what)

    def close(self) -> None:
        for child in list(self.children._running.values()):
            child.send_signal(signal.SIGKILL)
        wait_until(lambda: self.children.reap() or not self.children._running, "all children have exited")
        self.listener.close()
        self.node_file.close()
        self.output.close(1)


@pytest.fixture
def supervise(tmp_path: Path, logged: list[str]) -> Iterator[Callable[[str], SupervisedLease]]:
    started: list[SupervisedLease] = []

    def start(code: str = SLEEP) -> SupervisedLease:
        started.append(SupervisedLease(code, tmp_path, logged))
        return started[-1]

    yield start
    for each in started:
        each.close()


class FakeApi:
    """The lease process's API on its socket. Answers with each of `statuses` in turn, then always with the last one."""

    def __init__(self, listener: socket.socket, *statuses: int) -> None:
        self.requests: list[tuple[str, int]] = []
        left = list(statuses)
        api = self

        class Handler(BaseHTTPRequestHandler):
            def do_PUT(self) -> None:
                until = int(parse_qs(urlsplit(self.path).query).get("until", ["0"])[0])
                api.requests.append((urlsplit(self.path).path, until))
                self.send_response(left.pop(0) if len(left) > 1 else left[0])
                self.end_headers()
                self.wfile.write(json.dumps({"leader": "web1"}).encode())

            def do_GET(self) -> None:
                self.do_PUT()

            def log_message(self, *args: object) -> None:
                pass

        self._server = HTTPServer(("127.0.0.1", 0), Handler, bind_and_activate=False)
        self._server.socket.close()
        self._server.socket = listener.dup()
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))

    def __enter__(self) -> FakeApi:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


def test_restarted_process_inherits_the_listening_socket(supervise: Callable[[str], SupervisedLease]) -> None:
    """LiteFS can connect to the new process without a restart."""
    serve = (
        "import socket, sys; s = socket.socket(fileno=int(sys.argv[1])); "
        "c, _ = s.accept(); c.sendall(b'%d' % __import__('os').getpid()); c.close()"
    )
    lease = supervise(serve)
    pids = set()
    for _ in range(2):
        lease.tick_until(lambda: lease.children._running, "it runs")
        with unix_socket.connect(lease.path, 30) as connection:
            pids.add(connection.makefile("rb").read())
        lease.tick_until(lambda: lease.logged, "its exit is logged")
        assert lease.logged.pop() == "lease process exited: exit code 0"
    assert len(pids) == 2


def test_first_start_fails(supervise: Callable[[str], SupervisedLease]) -> None:
    lease = supervise("raise SystemExit(1)")
    with pytest.raises(SupervisorError, match="The lease process cannot start"):
        lease.tick_until(lambda: False, "SupervisorError")


def test_restarts_after_an_error_exit_if_it_has_run_before(supervise: Callable[[str], SupervisedLease]) -> None:
    lease = supervise("raise SystemExit(1)")
    lease.words.beat()
    lease.tick_until(lambda: len(lease.logged) > 1, "it has exited twice")


def test_restarts_a_hanging_process(
    supervise: Callable[[str], SupervisedLease], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease_process, "_HANG_TIMEOUT", 0.5)
    lease = supervise("import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); time.sleep(60)")
    lease.tick_until(lambda: len(lease.children._running) == 1, "it runs")
    (hung,) = lease.children._running
    for _ in range(5):
        lease.words.beat()
        lease.tick_until(lambda: lease.node_file.lease_heartbeat_age > 0.25, "heartbeats are slow")
    assert lease.logged == []
    lease.tick_until(lambda: lease.children._running and hung not in lease.children._running, "another one runs")
    assert lease.logged == [
        "lease process not responding for 0.5 s, restarting it",
        "lease process exited: SIGKILL",
    ]


def test_litefs_can_start_once_the_lease_is_returned(supervise: Callable[[str], SupervisedLease]) -> None:
    lease = supervise(SLEEP)
    lease.words.set_deadline(boottime_ns() / 1e9 + 600)
    assert lease.process.can_start_litefs
    before = boottime_ns()
    with FakeApi(lease.listener, 500, 200) as api:
        lease.process.release_lease()
        assert not lease.process.can_start_litefs
        assert lease.woken.wait(30)
        wait_until(lambda: lease.process.can_start_litefs, "LiteFS can start")
    (path, first), (_, second) = api.requests
    assert path == "/litefs_django/left"
    assert before < first < before + 3_000_000_000
    # The retry must not start before the first request has become invalid.
    assert second > first


def test_litefs_can_start_once_the_lease_has_expired(supervise: Callable[[str], SupervisedLease]) -> None:
    lease = supervise(SLEEP)
    lease.words.set_deadline(boottime_ns() / 1e9 + 1.5)
    lease.process.release_lease()
    assert lease.woken.wait(30)
    assert boottime_ns() > lease.node_file.deadline
    wait_until(lambda: lease.process.can_start_litefs, "LiteFS can start")


def test_litefs_can_start_without_a_lease_after_one_request(supervise: Callable[[str], SupervisedLease]) -> None:
    lease = supervise(SLEEP)
    lease.process.release_lease()
    assert lease.woken.wait(30)


def test_status_of_a_hanging_process(supervise: Callable[[str], SupervisedLease]) -> None:
    assert supervise(SLEEP).process.status_json() == {}


def test_status(supervise: Callable[[str], SupervisedLease]) -> None:
    lease = supervise(SLEEP)
    with FakeApi(lease.listener, 500, 200):
        assert lease.process.status_json() == {}
        assert lease.process.status_json() == {"leader": "web1"}


def test_stop_returns_the_lease_first(supervise: Callable[[str], SupervisedLease]) -> None:
    """Otherwise the other nodes wait until it expires."""
    lease = supervise(SLEEP)
    lease.words.set_deadline(boottime_ns() / 1e9 + 600)
    lease.tick_until(lambda: lease.children._running, "it runs")
    stopping = lease.process.stop()
    lease.process.release_lease()
    assert next(stopping) == "returning the lease"
    assert lease.children._running
    with FakeApi(lease.listener, 200):
        for _ in stopping:
            lease.children.reap()
    assert not lease.children._running


def test_stop_kills_after_a_timeout(supervise: Callable[[str], SupervisedLease]) -> None:
    lease = supervise("import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); time.sleep(60)")
    lease.tick_until(lambda: lease.children._running, "it runs")
    for _ in lease.process.stop():
        lease.children.reap()
    assert not lease.children._running
