"""A response finds the TXID of its reads in the WAL index, and waits for no lower one.

The tests write the standby's confirmations themselves: a real standby cannot be stopped at a given TXID.
"""

import math
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from django.http import HttpRequest, HttpResponse

from litefs_django.cluster.standby.received_file import ReceivedFile, ReceivedFileWriter
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.writing import standby_wait, txids
from litefs_django.db.current_request import RequestState
from litefs_django.forwarding import read_your_writes
from litefs_django.forwarding.flow_runner import run_steps
from litefs_django.ipc.futex import Futexes
from litefs_django.litefs.transaction_files import file_name
from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.node import DATABASE

pytestmark = [pytest.mark.slow, pytest.mark.django_db(databases=[])]

INSERT = "INSERT INTO cluster_tag (name) VALUES ('a')"


class Reader:
    """A connection that has written, and then sees the commit `txid` of another program. The standby lacks it."""

    def __init__(self, cluster: Cluster, connection: DatabaseWrapper, directory: Path) -> None:
        file = connection.database_file
        self.connection = connection
        with RequestState(HttpRequest()).as_current() as self.request:
            connection.cursor().execute(INSERT)
        with closing(sqlite3.connect(file.path, isolation_level=None)) as other:
            other.execute(INSERT)
        cluster.wait_equal()
        self.txid = file.last_txid()
        self.path = cluster.primary.data / "dbs" / DATABASE / "ltx" / file_name(self.txid)
        self.standby = ReceivedFileWriter(directory)
        self.standby.begin(1)
        self.standby.set_received(DATABASE, self.txid - 1)
        wal_index = connection.connection.transaction.wal_index
        self.reads = standby_wait.UnconfirmedReads(file, ReceivedFile(directory), wal_index)

    def check_without_file(self) -> bool:
        """Check as if LiteFS had not yet written the transaction's file."""
        hidden = self.path.rename(self.path.with_suffix(".hidden"))
        try:
            return self.reads.are_received()
        finally:
            hidden.rename(self.path)

    def assert_waits_for_txid(self) -> None:
        assert not self.reads.are_received()
        self.standby.set_received(DATABASE, self.txid)
        assert self.reads.are_received()


@pytest.fixture
def reader(pair: Cluster, tmp_path: Path) -> Iterator[Reader]:
    with closing(open_connection(pair.primary)) as connection:
        yield Reader(pair, connection, tmp_path)


def test_a_running_commit_needs_no_search_and_no_polling(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    wait = Mock()
    monkeypatch.setattr(Futexes, "wait", wait)
    monkeypatch.setattr(standby_wait, "_GUESS_TIMEOUT", math.inf)
    monkeypatch.delattr(DatabaseFile, "last_txid")
    assert not reader.check_without_file()
    reader.reads.sleep(0)
    wait.assert_called_once()
    reader.assert_waits_for_txid()


@pytest.mark.parametrize("error", [-2, -1, 1])
def test_a_wrong_guess(reader: Reader, monkeypatch: pytest.MonkeyPatch, error: int) -> None:
    monkeypatch.setattr(txids, "guess_txid", Mock(return_value=reader.txid + error))
    monkeypatch.setattr(standby_wait, "_GUESS_TIMEOUT", -1)
    assert not reader.check_without_file()
    reader.assert_waits_for_txid()


def test_the_view_has_closed_its_connection(reader: Reader) -> None:
    reader.connection.connection.close()
    reader.assert_waits_for_txid()


def test_an_empty_wal_needs_one_request_to_litefs(
    pair: Cluster, reader: Reader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = reader.connection.database_file
    wal_index = reader.connection.connection.transaction.wal_index

    def run_in_other_program(script: str) -> None:
        with closing(sqlite3.connect(file.path)) as other:
            other.executescript(f"{script}; PRAGMA wal_checkpoint(TRUNCATE)")
        assert not wal_index.read_state().frames

    def find_txid() -> int | None:
        reads = standby_wait.UnconfirmedReads(file, ReceivedFile(tmp_path), wal_index)
        assert not reads.are_received()
        return reads.txid

    run_in_other_program("")
    assert find_txid() == reader.txid
    with monkeypatch.context() as patch:
        patch.delattr(DatabaseFile, "last_txid")
        assert find_txid() == reader.txid

    # Each of the two signs of a later commit is enough.
    run_in_other_program(INSERT)
    state = wal_index.read_state()
    with monkeypatch.context() as patch:
        patch.setattr(txids, "has_successor", Mock(return_value=False))
        assert find_txid() == reader.txid + 1
    run_in_other_program(INSERT)
    monkeypatch.setattr(wal_index, "read_state", Mock(return_value=state))
    assert find_txid() == reader.txid + 2


def test_the_cookie_includes_later_commits(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(read_your_writes.PositionCookie, "_current_txid")  # it asks LiteFS
    file = reader.connection.database_file
    response = HttpResponse()
    cookie = read_your_writes.PositionCookie(HttpRequest(), file.settings)
    run_steps(cookie.update(response, reader.request, covers_reads=True), Mock())
    assert read_your_writes._parse(response[read_your_writes.HEADER])[file.alias] == reader.txid
