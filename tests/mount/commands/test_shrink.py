"""`manage.py litefs_shrink`. tests/cluster/backup/test_shrinking.py has Raft, visitors and a backup."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.litefs import free_pages
from litefs_django.litefs.page_checksums import lock_page
from litefs_django.litefs.positions import Position
from tests.support.cluster import Cluster
from tests.support.commands import fail, run, succeed
from tests.support.connections import run_python
from tests.support.fixtures import StartPython
from tests.support.node import DATABASE
from tests.support.plain import make_file, names_everywhere, names_in, select, write

pytestmark = pytest.mark.slow

LARGE = 19_520_000  # makes a file of 20.0 MB, whose WAL needs two blocks of the -shm file
SMALL = 1_000_000
DYING = """
import os, signal
from django.core.management import call_command
from litefs_django.data import shrinking

def die(*arguments):
    os.kill({victim}, signal.SIGKILL)
    os._exit(0)

{step} = die
call_command("litefs_shrink", interactive=False)
"""
OTHER_PROGRAM = """
import subprocess, sys
from django.core.management import CommandError, call_command
from django.db import connection
from litefs_django.data.shrinking import free_pages

def append(*arguments, original=free_pages.append):
    code = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])"
    subprocess.run([sys.executable, "-c", code, connection.database_file.path, "INSERT INTO t (name) VALUES ('c')"])
    original(*arguments)

free_pages.append = append
try:
    call_command("litefs_shrink", interactive=False)
except CommandError as error:
    print(error)
"""
# The error is a fake: a real LiteFS cannot be made to fail in this one request.
FAILED_UNLOCK = """
import os
from django.core.management import call_command
from django.db import connection
from litefs_django.data.shrinking import LiteFSApiError, LiteFSClient

def print_size():
    print(os.stat(f"{connection.database_file.path}-shm").st_size)

def unlock(*arguments, original=LiteFSClient.unlock_database):
    print_size()
    original(*arguments)
    raise LiteFSApiError("timed out")

LiteFSClient.unlock_database = unlock
call_command("litefs_shrink", interactive=False, verbosity=0)
print_size()
"""
# It has mapped more than the first block of the -shm file.
LARGE_WRITES = """
from django.core.management import call_command
from django.db import connection
import subprocess, sys
for _ in range(2):
    connection.cursor().execute("INSERT INTO t (filler) VALUES (zeroblob(20000000))")
    connection.cursor().execute("DELETE FROM t WHERE name IS NULL")
    subprocess.run([sys.executable, "-m", "django", "litefs_shrink", "--noinput"], check=True)
"""


@pytest.fixture
def size() -> int:
    return LARGE


@pytest.fixture
def hollow(pair: Cluster, size: int) -> Cluster:
    """Most of its database is free, but the last page is not."""
    last = "DELETE FROM t WHERE name IS NULL AND id < (SELECT max(id) FROM t)"
    make_file(pair.primary.database(), "a", "b", size=size, before="PRAGMA journal_mode = WAL", after=last)
    pair.wait_equal()
    return pair


def sizes(cluster: Cluster) -> list[int]:
    return [(node.data / "dbs" / DATABASE / "database").stat().st_size for node in cluster.nodes]


def test_all_nodes_shrink_and_go_on(hollow: Cluster) -> None:
    node = hollow.primary
    rows = select(node.database(), "SELECT id || hex(filler) FROM t")
    assert "SPACE  db.sqlite3: 20.0 MB of 20.0 MB are unused." in run(hollow.replica, "litefs_status")[1]
    assert "Nothing was changed." in fail(node, "litefs_shrink", answer="n\n")
    assert "The primary is 'node1'" in fail(hollow.replica, "litefs_shrink")
    assert succeed(node, "litefs_shrink", answer="y\n").endswith("has shrunk from 20.0 MB to 16,384 bytes.\n")
    assert names_everywhere(hollow) == ["a", "b"]
    assert select(hollow.replica.database(), "SELECT id || hex(filler) FROM t") == rows
    assert sizes(hollow) == [16384] * 2
    assert list(node.data.glob("replaced/*")) == []
    assert json.loads(run(node, "litefs_status", "--format=json")[1])["spaces"] == {
        DATABASE: {"size": 16384, "unused": 0}
    }
    assert "cannot be smaller" in succeed(node, "litefs_shrink", "--noinput")
    for each in hollow.nodes:
        each.kill()
    hollow.start()
    write(node, "INSERT INTO t (name, filler) VALUES ('c', randomblob(3000000))")
    assert names_everywhere(hollow) == ["a", "b", "c"]


def test_a_process_that_writes_much_before_and_after(hollow: Cluster) -> None:
    assert run_python(hollow.primary, LARGE_WRITES, timeout=100).count("has shrunk") == 2
    assert names_everywhere(hollow) == ["a", "b"]


def test_the_index_has_its_size_before_and_after_a_failed_unlock(hollow: Cluster) -> None:
    """The WAL of 20 MB has needed two blocks of the -shm file."""
    assert run_python(hollow.primary, FAILED_UNLOCK).split() == ["65536", "65536"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("step", "kills_litefs", "size"),
    [
        ("shrinking.WalBuffer.close", False, LARGE),
        ("shrinking._empty_wal", False, SMALL),
        ("shrinking._empty_wal", True, SMALL),
        ("shrinking.LiteFSClient.apply_transaction", False, SMALL),
        ("shrinking.LiteFSClient.apply_transaction", True, SMALL),
        ("shrinking.LiteFSClient.unlock_database", True, LARGE),
    ],
)
def test_something_dies(hollow: Cluster, start_python: StartPython, step: str, kills_litefs: bool) -> None:
    node = hollow.primary
    dying = start_python(node, DYING.format(step=step, victim=node.pid if kills_litefs else "os.getpid()"))
    assert dying.communicate() == ("", "")
    if kills_litefs:
        node.kill()
        hollow.start()

    def can_write() -> bool:
        try:
            write(node, "INSERT INTO t (name) VALUES ('c')")
        except sqlite3.OperationalError:  # until LiteFS's lock expires
            return False
        return True

    node.wait_for(can_write, "it can write")
    assert names_everywhere(hollow) == ["a", "b", "c"]
    succeed(node, "litefs_shrink", "--noinput")
    assert names_everywhere(hollow) == ["a", "b", "c"]
    assert sizes(hollow) == [16384] * 2
    assert list(node.data.glob("replaced/*")) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("size", [SMALL])
def test_a_write_of_another_program_is_kept(hollow: Cluster) -> None:
    assert "dbshell has written meanwhile" in run_python(hollow.primary, OTHER_PROGRAM)
    assert names_everywhere(hollow) == ["a", "b", "c"]


@pytest.mark.exhaustive
def test_an_import_says_that_the_size_stays(hollow: Cluster, tmp_path: Path) -> None:
    said = succeed(hollow.primary, "litefs_import", "default", make_file(tmp_path / "small", "c"), "--noinput")
    assert said.endswith("The database keeps its size of 20.0 MB. litefs_shrink makes it smaller.\n")


@pytest.mark.exhaustive
@pytest.mark.parametrize("page_size", [512, 65536])
def test_free_pages_beyond_the_lock_page(tmp_path: Path, page_size: int) -> None:
    path = make_file(tmp_path / "file", "a", before=f"PRAGMA page_size = {page_size}")
    used, pages = path.stat().st_size // page_size, lock_page(page_size) + 2
    free_pages.append(path, page_size, pages)
    assert names_in(path) == ["a"]
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA freelist_count").fetchone() == (pages - used - 1,)


@pytest.mark.exhaustive
def test_no_transaction_is_made_from_a_damaged_file(tmp_path: Path) -> None:
    path = make_file(tmp_path / "file", "a")
    free_pages.append(path, 4096, 10)
    with pytest.raises(OSError, match="does not have the expected content"):
        free_pages.cut_off(path, 4096, 3, Position(5, "8000000000000001"), lambda *progress: None)
