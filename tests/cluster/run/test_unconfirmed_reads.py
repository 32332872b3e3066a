"""A response that may say "saved" waits until the standby has what the request has read."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import psutil
import pytest
from django.http import HttpRequest

from litefs_django._litefs.synchronous.received_file import ReceivedFile, State
from litefs_django.current_request import track_request
from litefs_django.db.backends.sqlite3.writing.standby_wait import NotOnStandby, UnconfirmedReads
from tests.cluster.raft.cluster import query
from tests.cluster.run.applications import web_server
from tests.cluster.run.connections import connection_to
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes
from tests.cluster.run.test_broken_node import started
from tests.cluster.run.test_commit_wait import silent_standby
from tests.cluster.run.test_raft import others
from tests.machine import free_ports
from tests.requirements import require_program

pytestmark = [pytest.mark.cluster, pytest.mark.django_db(databases=[])]


@pytest.fixture
def nodes(request: pytest.FixtureRequest, tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    """Two nodes with a web server, and a witness. An indirect parameter is the server, and SYNCHRONOUS_MODE."""
    server, mode = getattr(request, "param", ("gunicorn", "strict"))
    with ExitStack() as stack:
        found = raft_nodes(3, tmp_path, litefs_binary, witnesses=1, SYNCHRONOUS_MODE=mode)
        *data, witness = [stack.enter_context(node) for node in found]
        for node, port in zip(data, free_ports(2), strict=True):
            node.litefs["NODES"][node.name]["URL"] = f"http://127.0.0.1:{port}"
            node.environment["DJANGO_SETTINGS_MODULE"] = "tests.cluster.raft.project"
        for node in data:
            node.start(application=web_server(server, address(node)))
        witness.start_as_witness()
        for node in data:
            node.wait_for_line("app | ")
        primary = primary_of(data)
        primary.wait_for(primary.has_standby, "there is a standby")
        assert not primary.run_command("migrate", "--run-syncdb").returncode
        yield found


def address(node: SupervisedNode) -> str:
    return str(node.litefs["NODES"][node.name]["URL"]).removeprefix("http://")


def register(node: SupervisedNode, method: str, value: str = "") -> tuple[int, int | None]:
    """Return the status, and the value that the view has read."""
    with closing(HTTPConnection(address(node), timeout=60)) as connection:
        connection.request(method, f"/register/?name=a{value and f'&value={value}'}")
        response = connection.getresponse()
        return response.status, json.load(response)["value"] if response.status == 200 else None


def wait_until_visible(primary: SupervisedNode) -> None:
    primary.wait_for(lambda: query(primary, "SELECT * FROM cluster_counter"), "readers see the row")


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [("gunicorn", "strict"), ("uvicorn", "strict")], indirect=True)
def test_a_row_that_the_standby_never_gets_is_not_reported(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes[:2])
    with ThreadPoolExecutor() as pool, silent_standby(nodes, primary):
        first = pool.submit(register, primary, "POST", "7")
        wait_until_visible(primary)
        assert register(primary, "GET") == (200, 7)
        assert register(primary, "POST") == (503, None)
        assert first.result() == (500, None)
    primary.wait_for(primary.has_standby, "the standby is back")
    assert register(primary, "POST") == (200, 7)


@pytest.mark.parametrize("nodes", [("gunicorn", True)], indirect=True)
def test_the_response_waits_as_long_as_the_commit(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes[:2])
    with ThreadPoolExecutor() as pool, silent_standby(nodes, primary):
        first = pool.submit(register, primary, "POST", "7")
        wait_until_visible(primary)
        assert register(primary, "POST") == (200, 7)
        assert ReceivedFile(primary.run_path).state() is State.ALONE
        assert first.result() == (200, 0)


def begin_reads(node: SupervisedNode) -> UnconfirmedReads:
    with closing(connection_to(node)) as connection:
        return UnconfirmedReads(connection.database_file, ReceivedFile(node.run_path))


@pytest.mark.slow
def test_running_commits_and_changes_of_the_primary(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes[:2])
    with started(primary, "-m", "tests.cluster.killed_writer", "a", "1", signal.SIGSTOP.name) as writer:
        primary.wait_for(lambda: psutil.Process(writer.pid).status() == psutil.STATUS_STOPPED, "it is in its commit")
        before, reads = primary.detector.position(DATABASE), begin_reads(primary)
        assert not reads.are_received(), "readers can see a commit before it has a TXID"
    primary.wait_for(reads.are_received, "the standby has the commit")
    assert before is not None
    assert ReceivedFile(primary.run_path).has_received(DATABASE, before.txid + 1)

    reads, (successor,) = begin_reads(primary), others(nodes[:2], primary)
    assert not primary.run_command("litefs_promote", successor.name).returncode
    assert reads.are_received(), "a switchover loses nothing"

    reads = begin_reads(successor)
    successor.litefs_process().kill()
    successor.wait_for_line("LiteFS mounted on", 2)
    with pytest.raises(NotOnStandby):
        reads.are_received()


@pytest.mark.slow
@pytest.mark.parametrize("is_write", [False, True])
def test_reads_on_a_former_primary(nodes: list[SupervisedNode], is_write: bool) -> None:
    """A GET request may have written to another database. Only a write request can have begun on the primary."""
    (replica,) = others(nodes[:2], primary_of(nodes[:2]))
    request = None if is_write else HttpRequest()
    with closing(connection_to(replica)) as connection, track_request(request, skips_cache_writes=False) as state:
        state.may_write = True
        connection.cursor().execute("SELECT 1")
        assert bool(state.reads) is is_write


@pytest.mark.slow
def test_dbshell_waits_when_it_ends(nodes: list[SupervisedNode]) -> None:
    require_program("sqlite3")
    primary = primary_of(nodes[:2])
    insert = "INSERT INTO cluster_tag (name) VALUES ('shell')"
    done = primary.run_command("dbshell", "--", insert)
    assert done.returncode == 0
    assert "a commit in this shell returns before the standby has received it" in done.stdout
    with silent_standby(nodes, primary):
        done = primary.run_command("dbshell", "--", insert, "a mistake")
    assert done.returncode == 1
    assert "may be lost: no other node has received it" in done.stdout
