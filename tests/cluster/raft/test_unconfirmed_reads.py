"""The backend returns no result before the standby has all that it may show."""

import math
import sqlite3
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
from django.db import IntegrityError, OperationalError, transaction

from litefs_django.cluster.standby.received_file import ReceivedFile, ReceivedFileWriter, State
from litefs_django.db.backends.sqlite3.error_handling import StandbyMissing, UnconfirmedRead
from litefs_django.db.backends.sqlite3.reading import catching_up
from litefs_django.db.backends.sqlite3.role_tracking import RoleTracker
from litefs_django.db.backends.sqlite3.writing.standby_wait import NotOnStandby, UnconfirmedReads
from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.fixtures import LONG_LEASE, MakeCluster, StartPython
from tests.support.messages import NOT_RECEIVED
from tests.support.node import DATABASE, Node
from tests.support.requirements import require_program
from tests.support.visitor import Visitor

pytestmark = pytest.mark.django_db(databases=[])

INSERT = "INSERT INTO cluster_counter (name, value)"


def register(node: Node, method: str, value: str = "") -> tuple[int, int | None]:
    """Return the status, and the value that the view has read."""
    reply = node.fetch(method, f"/register/?name=a{value and f'&value={value}'}", b"")
    return reply.status, reply.json["value"] if reply.status == 200 else None


def wait_until_visible(primary: Node) -> None:
    primary.wait_for(lambda: primary.query("SELECT * FROM cluster_counter"), "readers see the row")


@pytest.mark.slow
@pytest.mark.parametrize("server", ["gunicorn", "uvicorn"])
def test_a_row_that_the_standby_never_gets_is_not_reported(strict_pair: Cluster) -> None:
    primary = strict_pair.primary
    with ThreadPoolExecutor() as pool, strict_pair.standby.paused("lease"):
        first = pool.submit(register, primary, "POST", "7")
        wait_until_visible(primary)
        second = pool.submit(register, primary, "POST")
        # They get the 503 if the primary refuses writes before the view has started.
        assert register(primary, "GET") in [(503, None), (504, None)]
        assert second.result() in [(503, None), (504, None)]
        assert register(primary, "GET") == (503, None)
        assert Visitor("a").read(primary).value == 7, "READS stays readable"
        assert first.result() == (504, None)
    primary.wait_for(primary.has_standby, "the standby is back")
    assert register(primary, "POST") == (200, 7)


def test_the_response_waits_as_long_as_the_commit(pair: Cluster) -> None:
    primary = pair.primary
    with ThreadPoolExecutor() as pool, pair.standby.paused("lease"):
        first = pool.submit(register, primary, "POST", "7")
        wait_until_visible(primary)
        assert register(primary, "POST") == (200, 7)
        assert ReceivedFile(primary.run_path).state() is State.ALONE
        assert first.result() == (200, 0)


def begin_reads(node: Node) -> UnconfirmedReads:
    with closing(open_connection(node)) as connection:
        return UnconfirmedReads(connection.database_file, ReceivedFile(node.run_path))


@pytest.mark.slow
def test_running_commits_and_changes_of_the_primary(strict_pair: Cluster, start_python: StartPython) -> None:
    primary = strict_pair.primary
    writer = start_python(primary, "from tests.support.killed_writer import main; main('a', '1', 'SIGSTOP')")
    primary.wait_for(lambda: psutil.Process(writer.pid).status() == psutil.STATUS_STOPPED, "it is in its commit")
    before, reads = primary.position(), begin_reads(primary)
    assert not reads.are_received(), "readers can see a commit before it has a TXID"
    writer.kill()
    primary.wait_for(reads.are_received, "the standby has the commit")
    assert before is not None
    assert ReceivedFile(primary.run_path).has_received(DATABASE, before.txid + 1)

    reads, successor = begin_reads(primary), strict_pair.replica
    strict_pair.promote(successor)
    assert reads.are_received(), "a switchover loses nothing"

    reads = begin_reads(successor)
    successor.crash_litefs()
    with pytest.raises(NotOnStandby):
        reads.are_received()


def select(database: Any) -> object:
    return database.cursor().execute("SELECT value FROM cluster_counter").fetchall()


def in_atomic(read: Callable[[Any], object]) -> Callable[[Any], object]:
    return lambda database: transaction.atomic(database.alias)(read)(database)


def run(sql: str) -> Callable[[Any], object]:
    return lambda database: database.cursor().execute(sql).fetchall()


def insert_again(database: Any) -> object:
    try:
        return run(f"{INSERT} VALUES ('a', 0)")(database)
    except IntegrityError:
        return "it exists"


def fail_after_update(database: Any) -> object:
    """Like a view that finds an order paid, and leaves its transaction with an exception."""
    count = database.cursor().execute("UPDATE cluster_counter SET value = 7 WHERE value <> 7").rowcount
    transaction.set_rollback(True, database.alias)
    return count


def rolled_back(sql: str) -> Callable[[Any], object]:
    def read(database: Any) -> object:
        rows = run(f"{sql} RETURNING value")(database)
        transaction.set_rollback(True, database.alias)
        return rows

    return in_atomic(read)


def read_blob(database: Any) -> object:
    with database.connection.blobopen("cluster_counter", "name", database.row, readonly=True) as blob:
        return blob.read()


def copy(database: Any) -> object:
    with closing(sqlite3.connect(":memory:")) as target:
        database.connection.backup(target)
        return target.execute("SELECT value FROM cluster_counter").fetchall()


# Each way to learn of a row, and its result.
READERS: dict[str, tuple[Callable[[Any], object], object]] = {
    "a query": (select, [(7,)]),
    "a query in atomic()": (in_atomic(select), [(7,)]),
    "other SQL": (run("with a as (select value from cluster_counter) select * from a"), [(7,)]),
    "no row": (run("SELECT 1 WHERE NOT EXISTS (SELECT * FROM cluster_counter)"), []),
    "sqlite3's cursor": (lambda database: database.connection.execute("SELECT 1").fetchall(), [(1,)]),
    "a constraint": (insert_again, "it exists"),
    "a constraint in atomic()": (in_atomic(insert_again), "it exists"),
    "an update of no row": (in_atomic(fail_after_update), 0),
    "an update that returns rows": (rolled_back("UPDATE cluster_counter SET name = 'b'"), [(7,)]),
    "an upsert": (rolled_back(f"{INSERT} VALUES ('a', 0) ON CONFLICT (name) DO UPDATE SET name = 'a'"), [(7,)]),
    "an insert of a query": (rolled_back(f"{INSERT} SELECT 'b', value FROM cluster_counter"), [(7,)]),
    "a blob": (read_blob, b"a"),
    "a backup": (copy, [(7,)]),
    "serialize()": (lambda database: bool(database.connection.serialize()), True),
}


def test_no_caller_gets_a_row_that_the_standby_lacks(strict_pair: Cluster) -> None:
    """The commit is that of another program, which tells the backend nothing."""
    primary = strict_pair.primary

    def read(name: str, row: int) -> object:
        reader, _ = READERS[name]
        with closing(open_connection(primary, timeout=5)) as database:
            database.ensure_connection()
            database.row = row
            try:
                return reader(database)
            except (OperationalError, sqlite3.OperationalError) as error:
                return type(error.__cause__ or error)

    with closing(open_connection(primary)) as earlier, ThreadPoolExecutor(len(READERS)) as pool:
        assert select(earlier) == []
        with strict_pair.standby.paused("lease"):
            with closing(sqlite3.connect(primary.database(), isolation_level=None)) as other:
                row = other.execute(f"{INSERT} VALUES ('a', 7)").lastrowid
            found = {name: pool.submit(read, name, row) for name in READERS}
            with pytest.raises(OperationalError, match="its last change may be lost"):
                select(earlier)
            for name, result in found.items():
                # Writers take turns, and are refused once the primary has given its standby up.
                assert result.result() in (UnconfirmedRead, StandbyMissing, sqlite3.OperationalError), name
        primary.wait_for(primary.has_standby, "the standby is back")
        assert select(earlier) == [(7,)]
    assert {name: read(name, row) for name in READERS} == {name: result for name, (_, result) in READERS.items()}


@pytest.mark.parametrize("name", READERS)
def test_each_reader_waits_until_the_standby_confirms(
    pair: Cluster, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test writes the confirmations: a real standby that waits so long would be replaced."""
    reader, expected = READERS[name]
    standby = ReceivedFileWriter(tmp_path)
    standby.begin(1)
    monkeypatch.setattr(RoleTracker, "received_file", ReceivedFile(tmp_path))
    sleep = Mock(side_effect=lambda seconds: standby.set_received(DATABASE, 1 << 40))
    monkeypatch.setattr(UnconfirmedReads, "sleep", sleep)
    with closing(open_connection(pair.primary)) as database:
        database.ensure_connection()
        with closing(sqlite3.connect(pair.primary.database(), isolation_level=None)) as other:
            database.row = other.execute(f"{INSERT} VALUES ('a', 7)").lastrowid
        assert not sleep.called
        assert reader(database) == expected
        assert sleep.called
        # Until the next commit, the connection asks no more.
        monkeypatch.delattr(UnconfirmedReads, "are_received")
        assert select(database) == [(7,)]


@pytest.mark.slow
def test_a_command_on_a_replica_gets_no_row_that_the_standby_lacks(
    start_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The standby's LiteFS hangs, but the third node receives the commit."""
    monkeypatch.setattr(catching_up, "_next_check", -math.inf)  # an earlier test may have served a request
    cluster = start_cluster(LEASE_TTL=LONG_LEASE)
    primary, standby = cluster.primary, cluster.standby
    (third,) = cluster.others(primary, standby)
    with closing(open_connection(third)) as database:
        assert select(database) == []
        with standby.paused("litefs", "lease"):
            with closing(sqlite3.connect(primary.database(), isolation_level=None)) as other:
                other.execute(f"{INSERT} VALUES ('a', 7)")
            wait_until_visible(third)
            assert select(database) == [(7,)]
            assert primary.standby_names() == [third.name], "the read has waited for the next standby"


@pytest.mark.exhaustive
def test_dbshell_waits_when_it_ends(strict_pair: Cluster) -> None:
    require_program("sqlite3")
    primary = strict_pair.primary
    insert = "INSERT INTO cluster_tag (name) VALUES ('shell')"
    printed = primary.succeed("dbshell", "--", insert)
    assert "a commit in this shell returns before the standby has received it" in printed
    with strict_pair.standby.paused("lease"):
        done = primary.run_command("dbshell", "--", insert, "a mistake")
    assert done.returncode == 1
    assert f"may be lost: {NOT_RECEIVED}" in done.stdout


# None of these writes anything.
COMMANDS = """
import pytest
from django.core.management import call_command
from django.db import OperationalError
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import tasks
from litefs_django.deploy.on_machine.migrations import known_migrations

for function, *arguments in (
    (call_command, "litefs_files", "import", {empty!r}),
    (tasks.databases_with_tables,),
    (tasks.unapply, known_migrations(), {empty!r}),
):
    with pytest.raises((OperationalError, DeployError), match="may be lost: {cause}"):
        function(*arguments)
"""


@pytest.mark.exhaustive
def test_commands_that_find_their_work_done(
    strict_pair: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = strict_pair.primary
    monkeypatch.setitem(primary.django, "MORE_APPS", ["litefs_django.files"])
    with strict_pair.standby.paused("lease"):
        assert register(primary, "POST", "7") == (504, None)
        primary.succeed("shell", "--command", COMMANDS.format(empty=str(tmp_path), cause=NOT_RECEIVED))
    primary.wait_for(primary.has_standby, "the standby is back")
    primary.succeed("litefs_on_primary", "litefs_files", "import", str(tmp_path))
