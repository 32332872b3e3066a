"""SQLite's WAL index on LiteFS: its page count, the length of its file, and its locks."""

from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.system.file_lock import writer_lock_path
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, create_tables, run_python
from tests.support.locks import held
from tests.support.node import DATABASE, Node


@pytest.fixture
def node(pair: Cluster, django_connection: DjangoConnections) -> Node:
    """A primary with tables. No connection is open, so SQLite has removed the WAL."""
    with closing(django_connection(pair.primary)) as connection:
        create_tables(connection)
    pair.wait_equal()
    return pair.primary


# The page count in both copies of the WAL index's header, and the right one.
SHOW = """
import struct
from django.db import connection
with connection.cursor() as cursor:
    pages = cursor.execute("PRAGMA page_count").fetchone()[0]
with open(f"{connection.database_file.path}-shm", "rb") as file:
    print(*struct.unpack("=20xI44xI", file.read(72)), pages)
"""


@pytest.mark.usefixtures("node")
def test_a_node_without_writes(pair: Cluster) -> None:
    """The first connection stores the page count. Otherwise SQLite would ask LiteFS for it in each query."""
    for node in pair.nodes:
        first, second, pages = map(int, run_python(node, SHOW).split())
        assert first == second == pages > 1, node


def test_during_a_write(node: Node) -> None:
    """Opening a connection must not wait for a writer."""
    with held(writer_lock_path(node.run_path, DATABASE)):
        assert run_python(node, SHOW).startswith("0 0 ")


# The size after LiteFS has dropped the write that extends the file, which SQLite creates with 3 bytes. That happens
# within microseconds, so the test truncates the file instead.
TRUNCATE = """
import os
from django.db import connection
from tests.support.project.models import Author
list(Author.objects.all())
os.truncate(f"{connection.database_file.path}-shm", 3)
other = connection.copy()
other.ensure_connection()
Author.objects.create(name="written")
print(Author.objects.get().name)
"""


def test_a_file_that_was_left_short(node: Node) -> None:
    """A writer would die of SIGBUS. The next connection extends the file."""
    assert run_python(node, TRUNCATE) == "written\n"


# LiteFS and SQLite rarely create the file at the same moment, so the test opens it read-only on purpose.
READ_ONLY = """
import sqlite3, time
from django.db import connection
from tests.support.project.models import Author
first = sqlite3.connect(f"file:{connection.database_file.path}?readonly_shm=1", uri=True)
first.execute("SELECT 1 FROM sqlite_master").fetchall()
sleep, time.sleep = time.sleep, lambda seconds: first.close()  # as another thread would, before the second attempt
Author.objects.count()
time.sleep = sleep
first.close()
print(Author.objects.create(name="written"))
"""


def test_a_file_that_was_opened_read_only(node: Node, django_connection: DjangoConnections) -> None:
    """The process could not write for as long as any of its connections stayed open."""
    django_connection(node).ensure_connection()
    assert run_python(node, READ_ONLY) == "written\n"


WRITE_ELSEWHERE = """
import django; django.setup()
from django.db import connection
from tests.support.project.models import Author
Author.objects.create(name="from another process")
connection.close()
"""
EXPORT = f"""
import subprocess, sys
from django.core.management import call_command
from django.db import connection
from tests.support.project.models import Author
Author.objects.create(name="before the export")
call_command("litefs_export", "default", "FILE", verbosity=0)
subprocess.run([sys.executable, "-c", {WRITE_ELSEWHERE!r}], check=True)
Author.objects.create(name="after the export")
print(Author.objects.count())
"""


@pytest.mark.slow
def test_an_export_in_a_process_that_goes_on(node: Node, tmp_path: Path) -> None:
    """The other process would remove the WAL when it closes its connection, and LiteFS would exit at the next write."""
    assert run_python(node, EXPORT.replace("FILE", str(tmp_path / "copy"))) == "3\n"


# LiteFS's lock cuts the index to its first block, as each change of the role does. 20 MB need a second one.
LARGE_WRITES = """
import sqlite3
from django.db import connection
from litefs_django.litefs.api import LiteFSClient
litefs = LiteFSClient("http://127.0.0.1:{port}", timeout=30)
connection.cursor().execute("CREATE TABLE first AS SELECT zeroblob(20000000)")
litefs.lock_database("db.sqlite3", 1)
litefs.unlock_database("db.sqlite3", 1)
other = sqlite3.connect(connection.database_file.path)
other.execute({sql!r})
other.close()
connection.cursor().execute("CREATE TABLE second AS SELECT zeroblob(20000000)")
print("written")
"""


@pytest.mark.slow
@pytest.mark.parametrize("sql", ["", "CREATE TABLE between_them (x)"], ids=["empty log", "used log"])
def test_a_file_that_litefs_has_cut(node: Node, sql: str) -> None:
    """A writer that has mapped more of it would die of SIGBUS."""
    assert run_python(node, LARGE_WRITES.format(port=node.litefs["HTTP_PORT"], sql=sql), timeout=100) == "written\n"
