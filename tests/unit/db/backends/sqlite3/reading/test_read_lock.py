"""The read lock that a process keeps between queries, on a plain file."""

import ctypes
import os
import sqlite3
import sys
import threading
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from litefs_django.db.backends.sqlite3.reading import read_lock
from litefs_django.ipc.node_file import NodeFile
from tests.support.machine import wait_until


def test_the_wal_is_reset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a gap between the read transactions, the WAL would grow forever."""
    path = tmp_path / "db.sqlite3"
    monkeypatch.setattr(read_lock, "_serving", {os.getpid()})
    lock = read_lock.ReadLock(path, NodeFile(tmp_path))
    with closing(sqlite3.connect(path, isolation_level=None)) as writer:
        writer.execute("PRAGMA journal_mode = WAL")
        writer.execute("PRAGMA wal_autocheckpoint = 10")
        writer.execute("CREATE TABLE t (a)")
        wal = path.with_name("db.sqlite3-wal")
        salt = wal.read_bytes()[16:24]

        def is_reset() -> bool:
            lock.prepare_read()
            writer.execute("INSERT INTO t VALUES (1)")
            return wal.read_bytes()[16:24] != salt

        try:
            wait_until(is_reset, "the WAL is reset", timeout=10)
        finally:
            lock.close()


def test_the_thread_cannot_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the thread, an idle process would keep the lock, and replication would wait for it."""

    def start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(read_lock, "_serving", {os.getpid()})
    monkeypatch.setattr(threading.Thread, "start", start)
    path = tmp_path / "db.sqlite3"
    with closing(sqlite3.connect(path)):
        lock = read_lock.ReadLock(path, NodeFile(tmp_path))
        lock.prepare_read()
        assert not lock.is_open


def test_the_thread_dies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    """The lock must not stay behind."""
    monkeypatch.setattr(read_lock, "_serving", {os.getpid()})
    path = tmp_path / "db.sqlite3"
    with closing(sqlite3.connect(path)):
        lock = read_lock.ReadLock(path, NodeFile(tmp_path))
        with monkeypatch.context() as patch:
            patch.setattr(lock, "_remaining", lambda: 1 / 0)
            lock.prepare_read()
            wait_until(lambda: "ZeroDivisionError" in caplog.text, "the error is logged")
        assert not lock.is_open
        lock.prepare_read()
        with lock.mutex:
            assert lock._connection is not None
            lock.close()


@pytest.mark.parametrize("has_threads", [0, 1])
def test_uwsgi_keeps_the_lock_only_with_threads(monkeypatch: pytest.MonkeyPatch, has_threads: int) -> None:
    """Uses a fake `uwsgi` module. Without threads, uWSGI 2.0.26 sets has_threads to 0."""
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(has_threads=has_threads))
    monkeypatch.setattr(read_lock, "_serving", set())
    read_lock._begin_serving()
    assert read_lock.is_serving() == has_threads


def test_child_process_of_uwsgi(tmp_path: Path) -> None:
    """uWSGI forks without calling the functions of os.register_at_fork()."""
    node_file = NodeFile(tmp_path)
    lock = read_lock.shared_read_lock(tmp_path, 1, node_file)
    child = ctypes.PyDLL(None).fork()
    if child == 0:
        os._exit(read_lock.shared_read_lock(tmp_path, 1, node_file) is lock)
    assert os.waitpid(child, 0) == (child, 0)
