"""Waiting transactions, found from fake events: real ones do not arrive in a chosen order."""

import json
import socket
from collections.abc import Iterator

import pytest

from litefs_django.cluster.replication import pending_transactions
from litefs_django.cluster.replication.events import OwnEvents
from litefs_django.cluster.replication.pending_transactions import LiteFSRole, PendingTransactions
from litefs_django.ipc.node_file import NOT_WAITING
from litefs_django.litefs.positions import Position
from tests.support.machine import wait_until


class FakeEvents:
    """The /events of one LiteFS."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._connection: socket.socket | None = None
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"

    def connect(self) -> None:
        """Accept the next client, and send the first event."""
        self.accept()
        self._send({"type": "init", "data": {}})

    def accept(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection, _ = self._listener.accept()
        self._connection.recv(100)

    def wait_closed(self) -> None:
        assert self._connection is not None
        self._connection.settimeout(30)
        assert self._connection.recv(1) == b""

    def transaction(self, txid: int) -> None:
        self._send({"type": "tx", "db": "db.sqlite3", "data": {"txID": f"{txid:016x}", "postApplyChecksum": "a" * 16}})

    def _send(self, event: object) -> None:
        assert self._connection is not None
        self._connection.sendall(json.dumps(event).encode() + b"\n")

    def close(self) -> None:
        self._listener.close()
        if self._connection is not None:
            self._connection.close()


class FakeCluster:
    """A replica. The test reports the primary's transactions, as the relay does."""

    def __init__(self) -> None:
        self.published: list[int] = []
        self.replica = FakeEvents()
        self.positions: dict[str, Position] = {}
        self.pending = PendingTransactions(self.published.append)
        self.own_events = OwnEvents(self.pending, self.replica.url, lambda: self.positions)
        self.own_events.start()
        self.replica.connect()
        self.replica.transaction(0)
        wait_until(lambda: self.pending.applied_count, "the replica is followed")
        self.pending.set_connected(True)
        self.pending.add("db.sqlite3", 1)
        self.replica.transaction(1)
        self.wait(is_waiting=False)

    def wait(self, *, is_waiting: bool) -> None:
        """Wait until this has been published."""
        wait_until(lambda: self.published and (self.published[-1] > NOT_WAITING) == is_waiting, "it is published")


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    cluster = FakeCluster()
    yield cluster
    cluster.own_events._loop.stop()  # it would keep connecting to the port, which a later test may get
    cluster.replica.close()


def test_litefs_is_faster_than_the_event(cluster: FakeCluster) -> None:
    cluster.pending.add("db.sqlite3", 5)
    cluster.wait(is_waiting=True)
    for txid in (5, 6, 7):
        cluster.replica.transaction(txid)
    cluster.wait(is_waiting=False)
    for txid in (6, 7):
        cluster.pending.add("db.sqlite3", txid)
    cluster.pending.add("db.sqlite3", 8)
    cluster.wait(is_waiting=True)
    cluster.replica.transaction(8)
    cluster.wait(is_waiting=False)


def test_lost_events(cluster: FakeCluster) -> None:
    """LiteFS has applied the transaction before a client connected to its events again."""
    cluster.pending.add("db.sqlite3", 5)
    cluster.wait(is_waiting=True)
    cluster.replica.connect()
    cluster.wait(is_waiting=False)


def test_the_primary_reports_a_transaction_whose_event_is_lost(cluster: FakeCluster) -> None:
    cluster.pending.add("db.sqlite3", 4)
    cluster.wait(is_waiting=True)
    cluster.positions = {"db.sqlite3": Position(5, "0" * 16)}
    cluster.replica.connect()
    cluster.wait(is_waiting=False)
    cluster.pending.add("db.sqlite3", 5)
    assert cluster.published[-1] == NOT_WAITING


def test_litefs_is_killed_within_an_event(cluster: FakeCluster, caplog: pytest.LogCaptureFixture) -> None:
    assert cluster.replica._connection is not None
    cluster.replica._connection.sendall(b'{"type": "t')
    cluster.replica.connect()
    assert not caplog.records


def test_only_a_connected_relay_sees_each_transaction() -> None:
    pending = PendingTransactions(lambda since: None)
    pending.begin_stream(LiteFSRole.FOLLOWING)
    missed_before = pending.may_miss_wait
    pending.set_connected(True)
    assert missed_before
    assert not pending.may_miss_wait


def test_litefs_waits_without_a_transaction(cluster: FakeCluster) -> None:
    """A new connection to the primary does not end that wait."""
    cluster.pending.set_blocked(True)
    since = cluster.published[-1]
    cluster.pending.set_connected(False)
    assert cluster.published[-1] == since > NOT_WAITING
    cluster.pending.set_blocked(False)
    assert cluster.published[-1] == 0


def test_what_litefs_has_applied_counts_only_for_its_stream(cluster: FakeCluster) -> None:
    assert cluster.pending.has_applied("db.sqlite3", Position(1, "a" * 16))
    assert not cluster.pending.has_applied("db.sqlite3", Position(1, "b" * 16))
    cluster.replica.connect()
    wait_until(lambda: not cluster.pending.has_applied("db.sqlite3", Position(1, "a" * 16)), "it is forgotten")


@pytest.mark.parametrize(("behind", "is_long"), [(1, False), (50, True)])
def test_steady_writes(monkeypatch: pytest.MonkeyPatch, behind: int, is_long: bool) -> None:
    """Some transaction is always waiting. Readers make a long pause after a second, but only if LiteFS lags."""
    now = 10**9
    monkeypatch.setattr(pending_transactions, "boottime_ns", lambda: now)
    pending = PendingTransactions(lambda since: None)
    waits = []
    for txid in range(100, 1100):
        now += 5_000_000
        pending.add("db.sqlite3", txid)
        pending.record_applied("db.sqlite3", Position(txid - behind, "a" * 16))
        waits.append(pending.seconds_waited())
    assert (max(waits) >= 1) is is_long


def test_a_primary_reads_no_events(cluster: FakeCluster) -> None:
    cluster.own_events.set_primary(True)
    cluster.replica.transaction(2)
    cluster.replica.wait_closed()
    cluster.own_events.set_primary(False)
    cluster.replica.accept()
    cluster.pending.add("db.sqlite3", 3)
    cluster.replica.transaction(3)
    cluster.wait(is_waiting=False)


@pytest.mark.parametrize(("txid", "arrives_first"), [(13, False), (13, True), (12, True)])
def test_litefs_is_asked_about_a_snapshot_that_is_not_ahead(txid: int, arrives_first: bool) -> None:
    """A former primary at TXID 13 gets the database of a new one."""
    pending = PendingTransactions(lambda since: None)
    pending.begin_stream(LiteFSRole.FOLLOWING)
    pending.set_connected(True)
    needs_asking: list[bool] = []
    pending.on_change = lambda: needs_asking.append(pending.may_miss_wait)
    if arrives_first:
        pending.add("a", txid)
    pending.reset_applied({"a": Position(13, "a" * 16)})
    if not arrives_first:
        pending.add("a", txid)
    assert needs_asking == [True]
    pending.record_applied("b", Position(1, "b" * 16))
    assert pending.may_miss_wait
    pending.record_applied("a", Position(txid, "b" * 16))
    assert not pending.may_miss_wait
