"""The TXID that a commit waits for is found in LiteFS's files only if they prove it."""

import sqlite3
from contextlib import closing
from unittest.mock import Mock

import pytest

from litefs_django.db.backends.sqlite3.writing import txids, wal_index
from litefs_django.litefs import transaction_files
from litefs_django.litefs.transaction_files import find_last_txid, ltx_files
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.library import raw
from tests.support.node import DATABASE, Node


@pytest.mark.parametrize("between", ["", "PRAGMA wal_checkpoint(PASSIVE)", "PRAGMA wal_checkpoint(TRUNCATE)"])
def test_a_gap_is_not_the_end(pair: Cluster, django_connection: DjangoConnections, between: str) -> None:
    """After the clock was set back, LiteFS deletes newer files before older ones."""
    node = pair.primary
    connection = django_connection(node)
    raw(connection).execute("CREATE TABLE t (x)")
    first = connection.database_file.last_txid()
    assert find_last_txid(node.data, DATABASE, first) == first
    raw(connection).executescript(f"{between}; {'INSERT INTO t VALUES (1);' * 3}")
    assert find_last_txid(node.data, DATABASE, first) == first + 3
    pair.wait_equal()
    following = ltx_files(node.data, DATABASE).ending(first + 1)
    assert following is not None
    following.unlink()
    assert find_last_txid(node.data, DATABASE, first) is None
    assert connection.database_file.last_txid() == first + 3
    assert find_last_txid(node.data, DATABASE, first + 4) is None, "a TXID of another history"


def test_frames_that_were_rolled_back_are_no_commit(node: Node, django_connection: DjangoConnections) -> None:
    connection = django_connection(node)
    raw(connection).executescript("CREATE TABLE t (x); PRAGMA cache_size = 10; PRAGMA cache_spill = 10")
    txid = connection.database_file.last_txid()
    raw(connection).executescript("BEGIN; INSERT INTO t VALUES (zeroblob(1000000)); ROLLBACK")
    assert (node.data / "dbs" / DATABASE / "wal").stat().st_size > 500_000
    assert find_last_txid(node.data, DATABASE, txid) == txid
    assert not connection.connection.transaction.wal_index.lacks_commit()


def test_a_commit_reads_one_transaction_file(
    node: Node, django_connection: DjangoConnections, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nor does a second connection read the process's mappings again."""
    raw(django_connection(node)).executescript("CREATE TABLE t (x); INSERT INTO t VALUES (1)")
    second = raw(django_connection(node))
    read_file = Mock(wraps=transaction_files.read_wal_end)
    read_mappings = Mock(wraps=wal_index._extend_to_mapping)
    monkeypatch.setattr(transaction_files, "read_wal_end", read_file)
    monkeypatch.setattr(wal_index, "_extend_to_mapping", read_mappings)
    second.executescript("INSERT INTO t VALUES (1);" * 3)
    assert read_file.call_count == 3
    assert read_mappings.call_count == 0


@pytest.mark.parametrize("between", ["", "PRAGMA wal_checkpoint(PASSIVE)", "PRAGMA wal_checkpoint(TRUNCATE)"])
def test_a_wrong_guess_is_not_the_txid(
    pair: Cluster, django_connection: DjangoConnections, monkeypatch: pytest.MonkeyPatch, between: str
) -> None:
    node = pair.primary
    connection = django_connection(node)
    raw(connection).executescript("PRAGMA wal_checkpoint(TRUNCATE); CREATE TABLE t (x)")
    file = connection.database_file
    first = file.last_txid()
    with closing(sqlite3.connect(node.database())) as other:
        other.executescript(f"{between}; {'INSERT INTO t VALUES (1);' * 2}")
    pair.wait_equal()
    (node.data / "dbs" / DATABASE / "ltx" / transaction_files.file_name(first + 1)).unlink()
    state = connection.connection.transaction.wal_index.read_state()
    for guess in range(first - 1, first + 4):
        monkeypatch.setattr(txids, "guess_txid", Mock(return_value=guess))
        assert txids.find_last(file, state) == first + 2
