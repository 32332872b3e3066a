"""Switchover between two fake LiteFS that fail at moments a real one cannot be made to fail at.

With real ones: tests/cluster/raft/test_switchover.py.
"""

import errno
import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers.certificates import issue
from litefs_django.cluster.standby.received_file import ReceivedFileWriter
from litefs_django.ipc import readers_file, unfinished_requests
from litefs_django.ipc.unfinished_requests import Kind, RunningRequest
from litefs_django.supervisor.commit_locks import CommitLocks
from litefs_django.supervisor.primary_change.switchover import Switchover, SwitchoverTimeouts
from litefs_django.supervisor.primary_change.view_wait import ViewWait
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system import file_lock
from litefs_django.system.errors import SupervisorError
from litefs_django.system.file_lock import FileLock, commit_lock_path
from tests.support.local_server import LocalServer
from tests.support.machine import SECRET, wait_until

UNCHANGED = " web1 is still the primary."
# Short where a test waits for the timeout.
TIMEOUTS = SwitchoverTimeouts(answer=60.0, connect=0.2, catch_up=0.2, rest=0.2, leave=0.4, arrive=0.2)
POSITION = {"txid": "000000000000000a", "checksum": "8f2a60e1c0d3b4a5"}


class FakeLiteFS(LocalServer):
    def __init__(self, name: str, *, is_primary: bool, follows: str = "") -> None:
        self.name = name
        self.is_primary = is_primary
        self.follows = follows
        self.cluster_id = "LFSC1"
        self.positions = {"db": POSITION}
        self.handoff: Callable[[], int | None] = lambda: 200  # returns the status; None: no answer
        self.handoff_requests: list[str] = []
        fake = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                info = {
                    "clusterID": fake.cluster_id,
                    "isPrimary": fake.is_primary,
                    "candidate": True,
                    "path": "/data",
                    "primary": {"hostname": fake.follows},
                }
                self.answer(200, info if self.path == "/info" else {"store": {"dbs": fake.positions}})

            def do_POST(self) -> None:
                fake.handoff_requests.append(self.path)
                if status := fake.handoff():
                    self.answer(status, {})

            def answer(self, status: int, body: object) -> None:
                self.send_response(status)
                self.send_header("Litefs-Id", f"ID-{fake.name}")
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

        super().__init__(Handler)


@pytest.fixture
def two() -> Iterator[tuple[FakeLiteFS, FakeLiteFS]]:
    with (
        FakeLiteFS("web1", is_primary=True) as one,
        FakeLiteFS("web2", is_primary=False, follows="web1") as other,
    ):
        yield one, other


class Attempt:
    """A switchover from web1 to web2, with the commit lock as an application uses it."""

    def __init__(self, run_path: Path, two: tuple[FakeLiteFS, FakeLiteFS]) -> None:
        config = SupervisorConfig(
            name="web1",
            primary=None,
            mount_path=Path("/litefs"),
            data_path=run_path,
            run_path=run_path,
            urls={fake.name: fake.url for fake in two},
            identity=issue("web1", (SECRET,)),
            lease=Mock(),
            directory_locks=(),
            settings={},
            databases=("db",),
        )
        self.commit_locks = CommitLocks(run_path, config.databases)
        unfinished_requests.create_file(run_path)
        ReceivedFileWriter(run_path).begin(0)
        self.progress: list[str] = []
        self.is_canceled = False
        self.views = ViewWait(run_path)
        self.switchover = Switchover(
            config,
            "web2",
            self.commit_locks,
            TIMEOUTS,
            self.progress.append,
            lambda: self.is_canceled,
            Mock(),
            self.views,
        )
        self._commit_lock = FileLock(commit_lock_path(run_path, "db"))

    def fail(self) -> str:
        """Run the switchover and return its error."""
        with pytest.raises(SupervisorError) as raised:
            self.switchover.run()
        return str(raised.value)

    def may_commit(self) -> bool:
        is_free = self._commit_lock.acquire(0)
        self._commit_lock.release()
        return is_free


Two = tuple[FakeLiteFS, FakeLiteFS]


def test_waits_for_the_last_commit(tmp_path: Path, two: Two, monkeypatch: pytest.MonkeyPatch) -> None:
    """It happens after the target has caught up, and before commits are blocked."""
    attempt = Attempt(tmp_path, two)
    take = attempt.commit_locks.take

    def commit_and_take(timeout: float) -> object:
        two[0].positions = {"db": {**POSITION, "txid": "000000000000000b"}}
        return take(timeout)

    monkeypatch.setattr(attempt.commit_locks, "take", commit_and_take)
    assert "web2 to receive the last transactions" in attempt.fail()
    assert not two[0].handoff_requests


def test_switches_over_while_commits_are_blocked(tmp_path: Path, two: Two) -> None:
    attempt = Attempt(tmp_path, two)

    def hand_off() -> int:
        assert not attempt.may_commit()
        two[0].is_primary, two[1].is_primary = False, True
        return 200

    two[0].handoff = hand_off
    attempt.switchover.run()
    assert two[0].handoff_requests == ["/handoff?nodeID=ID-web2"]
    assert not attempt.switchover.is_undecided
    assert not attempt.may_commit(), "the caller releases the locks"
    attempt.commit_locks.release()
    assert attempt.may_commit()


def let_handoff_succeed(two: Two) -> None:
    def hand_off() -> int:
        two[0].is_primary, two[1].is_primary = False, True
        return 200

    two[0].handoff = hand_off


def test_waits_for_writes_and_pages(tmp_path: Path, two: Two) -> None:
    let_handoff_succeed(two)
    attempt = Attempt(tmp_path, two)
    attempt.switchover.timeouts = replace(TIMEOUTS, writes=60, pages=60)
    with ThreadPoolExecutor(1) as pool, closing(RunningRequest(tmp_path)) as new:
        with closing(RunningRequest(tmp_path)) as page:
            page.count_as(Kind.PAGE)
            with closing(RunningRequest(tmp_path)) as write:
                write.count_as(Kind.WRITE)
                switched = pool.submit(attempt.switchover.run)
                wait_until(lambda: new.is_held_back(Kind.WRITE) and new.is_held_back(Kind.PAGE), "new views wait")
                assert attempt.may_commit()
            assert not wait([switched], 0.1).done
            assert attempt.may_commit()
            assert not two[0].handoff_requests
        switched.result()
        assert two[0].handoff_requests


def test_gives_up_for_a_long_read_that_would_block_the_only_standby(tmp_path: Path, two: Two) -> None:
    attempt = Attempt(tmp_path, two)
    attempt.switchover.timeouts = replace(TIMEOUTS, writes=0.4, pages=0.01)
    readers_file.reset(tmp_path)
    readers_file.ReadersFile(tmp_path).report_futile_pause(60)
    with closing(RunningRequest(tmp_path)) as page:
        page.count_as(Kind.PAGE)
        assert "long read" in attempt.fail()
        assert not two[0].handoff_requests

        let_handoff_succeed(two)
        with FakeLiteFS("web3", is_primary=False, follows="web1") as third:
            attempt.switchover.config.peers.urls["web3"] = third.url
            attempt.switchover.run()
    assert two[0].handoff_requests


def test_gives_up_for_a_write_that_does_not_end(tmp_path: Path, two: Two) -> None:
    attempt = Attempt(tmp_path, two)
    attempt.switchover.timeouts = replace(TIMEOUTS, writes=0.01)
    with closing(RunningRequest(tmp_path)) as write:
        write.count_as(Kind.WRITE)
        assert attempt.fail().endswith("requests that write to end: one is still running." + UNCHANGED)
    assert attempt.may_commit()
    assert not two[0].handoff_requests


@pytest.mark.parametrize(("kind", "may_interrupt"), [(Kind.PAGE, False), (Kind.WRITE, True)])
def test_interrupts_a_request_that_does_not_end(tmp_path: Path, two: Two, kind: Kind, may_interrupt: bool) -> None:
    let_handoff_succeed(two)
    attempt = Attempt(tmp_path, two)
    attempt.switchover.timeouts = replace(TIMEOUTS, writes=0.01, pages=0.01)
    attempt.switchover.may_interrupt = may_interrupt
    with closing(RunningRequest(tmp_path)) as request:
        request.count_as(kind)
        attempt.switchover.run()
    assert two[1].is_primary


def test_litefs_accepts_the_handoff_and_remains_the_primary(tmp_path: Path, two: Two) -> None:
    attempt = Attempt(tmp_path, two)
    assert "LiteFS on web1 did not hand over its lease within 0.4 s." in attempt.fail()
    assert attempt.switchover.is_undecided
    assert not attempt.may_commit()


def test_litefs_refuses_the_handoff(tmp_path: Path, two: Two) -> None:
    two[0].handoff = lambda: 500
    attempt = Attempt(tmp_path, two)
    assert attempt.fail().endswith(UNCHANGED)
    assert not attempt.switchover.is_undecided


def test_litefs_hands_over_without_an_answer(tmp_path: Path, two: Two) -> None:
    def hand_off() -> None:
        two[0].is_primary, two[1].is_primary = False, True

    two[0].handoff = hand_off
    Attempt(tmp_path, two).switchover.run()


def test_target_fails_after_the_handoff(tmp_path: Path, two: Two) -> None:
    def hand_off() -> int:
        two[0].is_primary = False
        return 200

    two[0].handoff = hand_off
    attempt = Attempt(tmp_path, two)
    assert "web1 handed over its lease, but web2 is not the primary yet." in attempt.fail()
    assert not attempt.switchover.is_undecided


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        ({"cluster_id": "LFSC2"}, "web2 belongs to another cluster (LFSC2 instead of LFSC1)"),
        ({"is_primary": True}, "web2 is a primary too"),
        ({"follows": ""}, "waiting for web2 to follow web1: it follows no node"),
        ({"follows": "web3"}, "waiting for web2 to follow web1: it follows web3"),
        ({"positions": {}}, "db is missing"),
        ({"positions": {"db": POSITION | {"txid": "0000000000000007"}}}, "db is 3 transactions behind"),
        ({"positions": {"db": POSITION | {"checksum": "8000000000000000"}}}, "db has another checksum"),
    ],
)
def test_unsuitable_target(tmp_path: Path, two: Two, state: dict[str, object], reason: str) -> None:
    for name, value in state.items():
        setattr(two[1], name, value)
    attempt = Attempt(tmp_path, two)
    error = attempt.fail()
    assert reason in error
    assert error.endswith(UNCHANGED)
    assert not two[0].handoff_requests
    assert attempt.may_commit()


def test_canceled(tmp_path: Path, two: Two) -> None:
    attempt = Attempt(tmp_path, two)
    attempt.is_canceled = True
    assert attempt.fail() == "Switchover canceled, this node is stopping." + UNCHANGED
    assert not two[0].handoff_requests


def test_permanent_commit_locks_are_not_released(tmp_path: Path) -> None:
    commit_locks = CommitLocks(tmp_path, ["db"])
    commit_lock = FileLock(commit_lock_path(tmp_path, "db"))
    assert commit_locks.take(1) == []
    assert commit_locks.take(1, permanently=True) == []
    commit_locks.release()
    assert not commit_lock.acquire(0)


def test_commit_lock_timeout(tmp_path: Path) -> None:
    commit_locks = CommitLocks(tmp_path, ["db", "other"])
    commit_lock = FileLock(commit_lock_path(tmp_path, "db"))
    assert commit_lock.acquire(1)
    assert commit_locks.take(0.05) == ["db"]
    commit_locks.release()
    commit_lock.release()
    assert commit_lock.acquire(1)


def test_commit_locks_are_renewed_unless_held_or_waited_for(tmp_path: Path) -> None:
    commit_locks = CommitLocks(tmp_path, ["db"])
    with (
        closing(FileLock(commit_lock_path(tmp_path, "db"))) as before,
        closing(FileLock(commit_lock_path(tmp_path, "db"))) as after,
    ):
        assert commit_locks.take(0) == []
        assert commit_locks.renew()
        assert not after.acquire(0)
        commit_locks.release()
        assert before.acquire(0)
        with ThreadPoolExecutor(1) as pool:
            taken = pool.submit(commit_locks.take, 30)
            wait_until(lambda: file_lock._queue(before.path.stat())._waiters, "take() is waiting")
            assert not commit_locks.renew()
            before.release()
            assert taken.result() == []
        commit_locks.release()
        assert before.acquire(0)
        assert commit_locks.renew()
        assert after.acquire(0)
        assert commit_locks.take(0) == ["db"]


def test_error_on_one_commit_lock_does_not_affect_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulated: the test itself needs file descriptors."""
    commit_locks = CommitLocks(tmp_path, ["db", "other"])

    def acquire(*args: object) -> bool:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(commit_locks._commit_locks["db"], "acquire", acquire)
    with pytest.raises(OSError, match="Too many open files"):
        commit_locks.take(0)
    assert commit_locks._commit_locks["other"].is_held
    commit_locks.release()
