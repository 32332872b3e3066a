"""A response that may say "saved" waits until the standby has what the request has read."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from django.http import HttpRequest

from litefs_django.cluster.standby.received_file import ReceivedFile, State
from litefs_django.db.backends.sqlite3.writing.standby_wait import NotOnStandby, UnconfirmedReads
from litefs_django.db.current_request import RequestState
from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.fixtures import StartPython
from tests.support.node import DATABASE, Node
from tests.support.requirements import require_program

pytestmark = pytest.mark.django_db(databases=[])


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
        assert register(primary, "GET") == (200, 7), "the site stays readable"
        # It gets the 503 if the primary refuses writes before the view has started.
        assert second.result() in [(503, None), (504, None)]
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


@pytest.mark.parametrize("began_on_primary", [False, True])
def test_reads_on_a_former_primary(pair: Cluster, began_on_primary: bool) -> None:
    """A view in READS may have written to another database, but has read nothing that a standby could lack."""
    replica = pair.replica
    request = RequestState(HttpRequest(), may_answer_saved=began_on_primary)
    with closing(open_connection(replica)) as connection, request.as_current() as state:
        state.has_written = True
        connection.cursor().execute("SELECT 1")
        assert bool(state.reads) is began_on_primary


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
    assert "may be lost: no other node has received it" in done.stdout


# None of these writes anything.
COMMANDS = """
import pytest
from django.core.management import call_command
from litefs_django.deploy.on_machine import tasks
from litefs_django.deploy.on_machine.migrations import known_migrations

for function, *arguments in (
    (call_command, "litefs_files", "import", {empty!r}),
    (tasks.databases_with_tables,),
    (tasks.unapply, known_migrations(), {empty!r}),
):
    with pytest.raises(Exception, match="on this node may be lost: no other node has received it"):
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
        primary.succeed("shell", "--command", COMMANDS.format(empty=str(tmp_path)))
    primary.wait_for(primary.has_standby, "the standby is back")
    primary.succeed("litefs_on_primary", "litefs_files", "import", str(tmp_path))
