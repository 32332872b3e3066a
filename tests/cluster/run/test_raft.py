"""Raft clusters under litefs_run. Failures: tests/cluster/raft."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from litefs_django._litefs.databases.transaction_files import LtxFiles, checksum, checksum_before
from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.replication import unreplicated
from litefs_django._litefs.replication.unreplicated_saver import OWN_START
from litefs_django.exceptions import NotPrimaryError
from tests.cluster.run.connections import connection_to
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.cluster.test_migrate import NOT_ATOMIC, project
from tests.machine import mount_points
from tests.strangers import strangers

pytestmark = pytest.mark.cluster

CREATE = "from django.contrib.auth.models import Group; Group.objects.create(name={!r})"
ASK = "from litefs_django import is_primary, primary; print(is_primary(), getattr(primary(), 'name', None))"
COUNT = "from django.contrib.auth.models import Group; print('groups:', Group.objects.count())"


@pytest.fixture
def nodes(request: pytest.FixtureRequest, tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    """Three running nodes with migrated databases. The parameter can contain settings."""
    with ExitStack() as stack:
        settings = getattr(request, "param", {})
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary, **settings)]
        for node in nodes:
            node.environment["HTTP_PROXY"] = "http://127.0.0.1:9"  # LiteFS must not use it for the lease process
            node.start("--migrate")
        for node in nodes:
            node.wait_for_line("app | ")
        yield nodes


def others(nodes: list[SupervisedNode], node: SupervisedNode) -> list[SupervisedNode]:
    return [other for other in nodes if other is not node]


def status(node: SupervisedNode) -> dict[str, Any]:
    answer: dict[str, Any] = json.loads(node.run_command("litefs_status", "--format=json").stdout.splitlines()[-1])
    return answer


def create(node: SupervisedNode, name: str) -> None:
    done = node.run_command("shell", "-c", CREATE.format(name))
    assert done.returncode == 0, done.stdout


def check_listeners(node: SupervisedNode) -> None:
    """Only RELAY_PORT has a known address, so server-side request forgery (SSRF) cannot reach LiteFS."""
    member = node.litefs["NODES"][node.name]
    found = [
        connection.laddr
        for process in (node.litefs_process(), *node.lease_processes())
        for connection in process.net_connections("tcp")
        if connection.status == psutil.CONN_LISTEN
    ]
    assert len(found) == 4  # LiteFS, the relay for each other node, and RELAY_PORT
    assert {ip for ip, port in found if port != member["RELAY_PORT"]}.isdisjoint({"127.0.0.1", "0.0.0.0", "::", "::1"})


def test_a_cluster_elects_promotes_and_fails_over(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes)
    first, second = others(nodes, primary)
    create(primary, "one")
    wait_equal(nodes)
    check_listeners(primary)

    # From a node that neither is nor becomes the primary.
    done = second.run_command("litefs_promote", first.name)
    assert done.stdout.splitlines()[-1] == f"{first.name} is the primary now.", done.stdout
    assert primary_of(nodes) is first
    refused = second.run_command("litefs_promote", "web9")
    assert refused.returncode == 1
    assert "'web9' is not one of" in refused.stdout

    second.wait_for(lambda: status(second)["healthy"], "the cluster is healthy")
    state = status(second)
    assert state["lease"]["holder"] == first.name
    assert state["lease"]["voters"] == dict.fromkeys(sorted(node.name for node in nodes), True)
    assert state["unreplicated"] == []

    # The same node can become the primary again: LiteFS restarts within milliseconds.
    first.litefs_process().kill()
    first.wait_for_line("LiteFS exited: SIGKILL")
    new = primary_of(nodes)
    create(new, "two")
    wait_equal(nodes)
    assert all(node is new or node.follows(new) for node in nodes)
    assert "groups: 2" in second.run_command("shell", "-c", COUNT).stdout

    # A clean stop hands over the lease.
    assert new.stop() == 0
    assert primary_of(others(nodes, new)) is not new
    new.assert_nothing_left()


@pytest.mark.slow
def test_the_next_primary_finishes_a_migration(nodes: list[SupervisedNode], tmp_path: Path) -> None:
    """The primary changes between two operations of a migration with atomic = False."""
    primary = primary_of(nodes)
    new = others(nodes, primary)[0]
    environment = project(tmp_path, NOT_ATOMIC)
    for node in nodes:
        node.environment |= environment
    migrating = primary.popen([sys.executable, str(primary.manage), "litefs_migrate"], stdout=-1, stderr=-2)
    try:
        primary.wait_for((tmp_path / "changes" / "begun").exists, "the first operation is done")
        done = new.run_command("litefs_promote")
        assert done.returncode == 0, done.stdout
        (tmp_path / "changes" / "go").touch()
        done = new.run_command("litefs_migrate")
        assert done.returncode == 0, done.stdout
        output, _ = migrating.communicate(timeout=60)
    finally:
        migrating.kill()
    assert migrating.returncode == 0, output
    assert f"cannot be written on node {primary.name!r}" in output


@pytest.mark.slow
@pytest.mark.django_db(databases=[])
def test_flood_of_clients_without_the_secret(nodes: list[SupervisedNode]) -> None:
    """The primary still replicates, and a replica can reconnect."""
    primary = primary_of(nodes)
    replica = others(nodes, primary)[0]
    (process,) = primary.lease_processes()
    before = process.memory_info().rss
    with (
        strangers(("127.0.0.1", primary.litefs["NODES"][primary.name]["RELAY_PORT"])) as counts,
        closing(connection_to(primary)) as connection,
    ):
        for number in range(100):
            Group.objects.using(connection.alias).create(name=str(number))
            if number == 50:
                replica.litefs_process().kill()
        wait_equal(nodes)
    assert sum(counts) > 100
    assert primary_of(nodes) is primary
    assert process.memory_info().rss - before < 30 << 20


def wait_settled(nodes: list[SupervisedNode]) -> None:
    """Wait until all replicas have compared their transactions with the primary's."""
    files = [node.data / "raft" / OWN_START for node in others(nodes, primary_of(nodes))]
    nodes[0].wait_for(lambda: not any(file.exists() for file in files), "all replicas have finished")


def groups(file: str) -> list[str]:
    """Return the groups in this SQLite file, once SQLite has checked it."""
    with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return [name for (name,) in connection.execute("SELECT name FROM auth_group ORDER BY name")]


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [{"SYNCHRONOUS_MODE": False}], indirect=True)
def test_unreplicated_transactions_of_a_dead_primary_are_saved(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes)
    create(primary, "shared")
    wait_equal(nodes)
    transactions = list(LtxFiles(primary.data / "dbs" / "db.sqlite3" / "ltx").above(0))
    assert len(transactions) > 1
    assert all(checksum_before(after) == checksum(before) for after, before in pairwise(transactions))
    # The other nodes vote, but without LiteFS they receive no transactions.
    for node in others(nodes, primary):
        os.kill(node.pid, signal.SIGSTOP)
        node.litefs_process().kill()
    create(primary, "alone")
    primary.kill_all()
    for node in others(nodes, primary):
        os.kill(node.pid, signal.SIGCONT)
    new = primary_of(others(nodes, primary))
    create(new, "another")
    primary.start()
    primary.wait_for(lambda: primary.follows(new), "the old primary follows the new one")
    wait_equal(nodes)
    primary.wait_for(lambda: status(primary)["unreplicated"], "litefs_status shows the transactions")
    (found,) = status(primary)["unreplicated"]
    assert (found["database"], found["count"]) == ("db.sqlite3", 1)
    assert groups(found["copy"]) == ["alone", "shared"]
    assert os.stat(found["copy"]).st_mode & 0o777 == 0o600
    primary.wait_for_line("Unreplicated: 1 transaction of db.sqlite3")
    shown = primary.run_command("litefs_status").stdout
    assert "Unreplicated: 1 transaction of db.sqlite3" in shown
    assert "Removed: 1 transaction of db.sqlite3" in primary.run_command("litefs_status", "--dismiss").stdout
    assert status(primary)["unreplicated"] == []
    assert not Path(found["copy"]).exists()
    assert "nothing to dismiss" in primary.run_command("litefs_status", "--dismiss").stdout


@pytest.mark.slow
def test_nothing_is_saved_without_unreplicated_transactions(nodes: list[SupervisedNode]) -> None:
    """Also after several changes of primary."""
    for number in range(2):
        for node in nodes:
            if node is not primary_of(nodes):
                ask(node.run_path, "promote", timeout=30, node=node.name)
            create(node, f"{node.name}-{number}")
            wait_settled(nodes)
    for node in nodes:
        assert node.stop() == 0
        node.start_and_wait()
        wait_settled(nodes)
        assert not (node.data / unreplicated.DIRECTORY).exists()


@pytest.mark.slow
def test_is_primary_on_a_suspended_primary(nodes: list[SupervisedNode]) -> None:
    """Supervisor and lease process are suspended, so LiteFS does not notice that it was replaced."""
    primary = primary_of(nodes)
    suspended = [*primary.lease_processes(), psutil.Process(primary.pid)]
    for process in suspended:
        process.suspend()
    try:
        new = primary_of(others(nodes, primary))
        assert primary.detector.is_primary(DATABASE), "LiteFS has not noticed"
        said = {node.name: node.run_command("shell", "-c", ASK).stdout.splitlines()[-1] for node in nodes}
    finally:
        for process in suspended:
            process.resume()
    assert said[primary.name].startswith("False")
    assert {said[node.name] for node in others(nodes, primary)} == {f"True {new.name}", f"False {new.name}"}


@pytest.mark.slow
@pytest.mark.django_db(databases=[])
def test_transaction_that_is_open_during_a_switchover(nodes: list[SupervisedNode]) -> None:
    """It fails with NotPrimaryError, not CommitOutcomeUnknown."""
    primary = primary_of(nodes)
    first, second = others(nodes, primary)
    with closing(connection_to(primary)) as connection:
        objects = Group.objects.using(connection.alias)

        def write_during_switchover() -> None:
            with transaction.atomic(connection.alias):
                objects.create(name="late")
                ask(primary.run_path, "promote", timeout=30, node=first.name)

        with pytest.raises(NotPrimaryError) as refused:
            write_during_switchover()
        assert "just lost" not in str(refused.value), "COMMIT was tried"
        assert not objects.filter(name="late").exists()
    create(first, "one")
    wait_equal(nodes)
    assert "groups: 1" in second.run_command("shell", "-c", COUNT).stdout


@pytest.mark.slow
def test_two_nodes_and_a_witness(tmp_path: Path, litefs_binary: Path) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary, witnesses=1)]
        *data, witness = nodes
        for node in data:
            node.start("--migrate")
        witness.start_as_witness()
        for node in data:
            node.wait_for_line("app | ")
        primary = primary_of(data)
        (replica,) = others(data, primary)
        assert set(status(witness)["lease"]["voters"]) == {node.name for node in nodes}
        done = witness.run_command("litefs_promote", replica.name)
        assert done.stdout.splitlines()[-1] == f"{replica.name} is the primary now.", done.stdout
        primary, replica = replica, primary
        assert primary_of(data) is primary
        primary.kill()
        assert primary_of([replica]) is replica
        done = witness.run_command("litefs_promote", primary.name)
        assert done.returncode == 1
        assert f"{replica.name} is still the primary." in done.stdout
        create(replica, "one")
        assert str(witness.mount) not in mount_points()
        assert witness.stop() == 0
        witness.assert_nothing_left()


@pytest.mark.slow
@pytest.mark.django_db(databases=[])
def test_the_primary_fails_while_a_new_machine_copies_its_database(tmp_path: Path, litefs_binary: Path) -> None:
    """The new machine must not become the primary without all data: the old primary would delete its own."""
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary, witnesses=1, LEASE_TTL=1.3)
        ]
        *data, witness = nodes
        for node in data:
            node.start("--migrate")
        witness.start_as_witness()
        old = primary_of(data)
        (new,) = others(data, old)
        new.wait_for_line("app | ")
        assert new.stop() == 0
        shutil.rmtree(new.data)
        with closing(connection_to(old)) as connection, connection.cursor() as cursor:
            cursor.execute("CREATE TABLE large (content)")
            cursor.execute("INSERT INTO large VALUES (randomblob(100000000))")
        new.start()
        copying = new.litefs_process()
        new.wait_for(lambda: list(new.data.glob("dbs/*/ltx/*.tmp")), "it copies")
        copying.suspend()  # the copy can take less time than the node needs to vote
        new.wait_for_line("This node votes")
        old.kill_all()
        copying.resume()
        new.wait_for_line("This node cannot become the primary")
        old.start_and_wait()
        assert primary_of(data) is old
        wait_equal(data)
