"""Imports that are larger than SQLite's cache, whose frames reach LiteFS through a WalBuffer."""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from urllib.request import urlopen

import pytest

from litefs_django.litefs import wal
from tests.support.cluster import Cluster
from tests.support.commands import run
from tests.support.node import DATABASE, Node
from tests.support.plain import make_file, names_everywhere, names_on, write

pytestmark = pytest.mark.slow

PAGES = 2000

# A small cache and small steps stand for a large file. `action` runs in the middle of the step `moment`.
IMPORT = """
import os, signal, sqlite3
from contextlib import suppress
from django.db import connection
from litefs_django.db.backends.sqlite3.writing import large_transactions
from litefs_django.data import copying, progress
large_transactions._LIMIT, copying._PAGES_PER_STEP = 100, 50
connection.settings_dict["OPTIONS"]["init_command"] = "PRAGMA cache_size = 10"
def kill_litefs():
    os.kill({pid}, signal.SIGKILL)
    with suppress(OSError):
        while True:
            os.listdir({mount!r})
step, actions = progress.InterruptibleProgress.step, [lambda: {action}]
def act(self, what, done=0, total=0):
    if actions and what == {moment!r} and done > total / 2:
        actions.pop()()
    step(self, what, done, total)
progress.InterruptibleProgress.step = act
{before}
from django.core.management import execute_from_command_line
execute_from_command_line(["manage.py", "litefs_import", "default", {file!r}, "--noinput"])
"""


def import_file(node: Node, moment: str = "", action: str = "None", before: str = "") -> tuple[int, str]:
    """Import the name "new". Return the exit code and stderr."""
    file = node.data.parent / "new.sqlite3"
    if not file.exists():
        make_file(file, "new", size=PAGES * 4096)
    code = IMPORT.format(
        pid=node.pid, mount=str(node.mount), file=str(file), moment=moment, action=action, before=before
    )
    status, _, errors = run(node, "shell", "-v0", "--command", f"exec({code!r}, {{}})")
    return status, errors


def count_wal_writes(node: Node) -> int:
    with urlopen(f"{node.litefs_url}/metrics") as response:
        (count,) = re.findall(r"^litefs_db_wal_write_count\S* (\d+)$", response.read().decode(), re.MULTILINE)
    return int(count)


def read_salt(node: Node) -> bytes | None:
    with (node.data / "dbs" / DATABASE / "wal").open("rb") as file:
        return wal.read_salt(file.fileno())


@pytest.fixture
def other(pair: Cluster) -> Iterator[sqlite3.Connection]:
    """An open connection to a database with the name "old", which is only in the WAL."""
    make_file(pair.primary.database(), size=1_000_000, before="PRAGMA journal_mode = WAL")
    with closing(sqlite3.connect(pair.primary.database(), isolation_level=None)) as connection:
        connection.execute("INSERT INTO t (name) VALUES ('old')")
        yield connection


def assert_continues(cluster: Cluster, name: str) -> None:
    write(cluster.primary, "INSERT INTO t (name) VALUES ('after')")
    assert names_everywhere(cluster) == [name, "after"]
    assert all(each.is_running for each in cluster.nodes), "LiteFS has ended"


@pytest.mark.parametrize("checkpoint", ["", "RESTART", "TRUNCATE"], ids=["same log", "new log", "empty file"])
def test_the_pages_reach_all_nodes_in_few_requests(pair: Cluster, other: sqlite3.Connection, checkpoint: str) -> None:
    node = pair.primary
    salt = read_salt(node)
    if checkpoint:
        other.execute(f"PRAGMA wal_checkpoint({checkpoint})")
    writes = count_wal_writes(node)
    assert import_file(node) == (0, "")
    assert count_wal_writes(node) - writes < PAGES / 4
    assert (read_salt(node) == salt) == (not checkpoint)
    assert (node.data / "dbs" / DATABASE / "database").stat().st_size > PAGES * 4096, "no checkpoint"
    assert other.execute("SELECT name FROM t WHERE name IS NOT NULL").fetchall() == [("new",)]
    assert [path.name.count("-") for path in (node.data / "replaced").iterdir()] == [1]
    assert_continues(pair, "new")


@pytest.mark.exhaustive
def test_the_copy_of_a_large_wal_needs_room(pair: Cluster, other: sqlite3.Connection) -> None:
    node = pair.primary
    other.executescript("PRAGMA wal_autocheckpoint = 0; CREATE TABLE b AS SELECT 0 AS x")
    for _ in range(10):
        other.execute("UPDATE b SET x = randomblob(1000000)")
    free = 4 * PAGES * 4096 + 8_000_000  # enough without the WAL of 10 MB
    before = f"import shutil, types; shutil.disk_usage = lambda path: types.SimpleNamespace(free={free})"
    status, errors = import_file(node, before=before)
    assert (status, "the import needs" in errors) == (1, True)
    other.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    assert import_file(node, before=before) == (0, "")


@pytest.mark.exhaustive
def test_with_another_connection_in_the_process(pair: Cluster, other: sqlite3.Connection) -> None:
    node = pair.primary
    writes = count_wal_writes(node)
    before = f"other = sqlite3.connect({str(node.database())!r}); other.execute('SELECT * FROM t').fetchall()"
    assert import_file(node, before=before) == (0, "")
    assert count_wal_writes(node) - writes > PAGES
    assert_continues(pair, "new")


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_new_log", [False, True], ids=["same log", "new log"])
def test_interrupts_leave_the_old_content(pair: Cluster, other: sqlite3.Connection, is_new_log: bool) -> None:
    node = pair.primary
    for moment in ("Importing", "Writing"):
        for name, expected in (("SIGINT", 130), ("SIGKILL", -9)):
            other.execute("UPDATE t SET id = id + 1 WHERE name = 'old'")
            if is_new_log:
                other.execute("PRAGMA wal_checkpoint(RESTART)")
            position = node.position()
            assert import_file(node, moment, f"os.kill(os.getpid(), signal.{name})")[0] == expected
            assert (node.position(), names_on(node)) == (position, ["old"])
    assert_continues(pair, "old")


@pytest.mark.exhaustive
@pytest.mark.parametrize("moment", ["Importing", "Writing"])
def test_litefs_dies(pair: Cluster, other: sqlite3.Connection, moment: str) -> None:
    node = pair.primary
    status, errors = import_file(node, moment, "kill_litefs()")
    assert status == 1
    assert "LiteFS has stopped" in errors
    other.close()
    node.kill()
    pair.start()
    assert_continues(pair, "old")
