"""Checkpoints and writes must not overlap: before version 3.51.3, SQLite could damage the database then.

https://sqlite.org/wal.html describes this as the WAL-reset bug.
"""

from tests.support.connections import run_python
from tests.support.node import Node

# `state` is the number of changes, the number of frames in the WAL, and how many of them a checkpoint has copied.
CODE = """
import os, struct
from django.db import connection, transaction
from litefs_django.db.backends.sqlite3.writing.write_locks import WriteLocks
from tests.support.connections import create_tables
from tests.support.project.models import Author

def state():
    index = connection.database_file.find_descriptor("-shm", connection.connection.role.device)
    return struct.unpack("=8xI4xI76xI", os.pread(index, 100, 0))

def release_writer_lock(locks):
    if locks.has_writer_lock:
        released.append(state())
    release(locks)

create_tables(connection)
released = []
release, WriteLocks.release_writer_lock = WriteLocks.release_writer_lock, release_writer_lock
cursor = connection.cursor()

def check(write):
    released.clear()
    write()
    changes, frames, copied = state()
    assert released and set(released) == {(changes, frames, copied)}, (released, state())
    return frames and copied == frames

cursor.execute("PRAGMA wal_autocheckpoint = 0")
assert not check(lambda: Author.objects.create(name="a"))
assert check(lambda: cursor.execute("PRAGMA wal_checkpoint"))
cursor.execute("PRAGMA wal_autocheckpoint = 1")
assert check(lambda: Author.objects.create(name="b"))
assert check(transaction.atomic(lambda: Author.objects.create(name="c")))
assert check(lambda: cursor.execute("INSERT INTO cluster_author (name) VALUES ('d') RETURNING id"))
"""


def test_the_writer_lock_is_held_during_checkpoints(node: Node) -> None:
    run_python(node, CODE)


def test_dbshell_leaves_checkpoints_to_the_site(node: Node) -> None:
    code = "from django.core.management import call_command; call_command('dbshell', '--', 'PRAGMA wal_autocheckpoint')"
    assert run_python(node, code) == "0\n"
