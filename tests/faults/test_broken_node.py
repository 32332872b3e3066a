"""A node that cannot store writes gives up its role, whatever the reason, and the status says what is wrong."""

import resource
import signal
import sqlite3
from contextlib import closing

import pytest
from django.db import OperationalError

from litefs_django.db.backends.sqlite3.writing.standby_wait import NotOnStandby, UnconfirmedReads
from litefs_django.exceptions import CommitOutcomeUnknown
from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.damage import commit_damaged_frames
from tests.support.disks import frozen, loop_disk
from tests.support.fixtures import MakeCluster, StartPython
from tests.support.health import problems, wait_until_healthy
from tests.support.node import Node
from tests.support.tags import assert_all_have, create_tags

pytestmark = pytest.mark.django_db(databases=[])

_WRITE = "from tests.support.project.models import Tag; Tag.objects.create(name='fails')"
_STOPPED_IN_COMMIT = "from tests.support.killed_writer import main; main('stopped', '1', 'SIGSTOP')"
_BLOCKED_WRITE = """
import threading
from django.db import connection
connection.ensure_connection()
connection.connection.create_function("block", 0, threading.Event().wait)
connection.cursor().execute("INSERT INTO cluster_tag (name) VALUES (block())")
"""
_STOPPED_AFTER_COMMIT = """
import os, signal
from django.db import connection, transaction
from tests.support.project.models import Tag
pid = os.getpid()
with transaction.atomic():
    Tag.objects.create(name="stopped")
    connection.connection.transaction.confirmation.confirm = lambda *args, **kwargs: os.kill(pid, signal.SIGSTOP)
"""
_OPEN_TRANSACTION = """
import signal
from django.db import transaction
from tests.support.project.models import Tag
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
with transaction.atomic():
    Tag.objects.create(name="long")
    signal.sigwait([signal.SIGUSR1])
"""


@pytest.fixture
def cluster(shared_cluster: MakeCluster) -> Cluster:
    """Each node has its own disk: the writes of other programs would count as progress."""
    return shared_cluster(disks=loop_disk)


@pytest.fixture
def single(shared_cluster: MakeCluster) -> Cluster:
    return shared_cluster(1, election="static", disks=loop_disk)


def assert_recovers(cluster: Cluster, *names: str) -> None:
    wait_until_healthy(cluster.wait_settled())
    assert_all_have(cluster, *names)


def wait_for_problem(node: Node, text: str) -> None:
    node.wait_for(lambda: text in str(node.status().get("problems")), f"the supervisor reports {text!r}")
    assert text in problems(node)


def limit_files_of_litefs(node: Node) -> None:
    """Let LiteFS fail to write beyond a file's first block. The disk works, and so do LiteFS's API and reads."""
    node.litefs_process().rlimit(resource.RLIMIT_FSIZE, (1024, 1024))


def test_the_disk_of_the_primary_hangs_in_a_commit(cluster: Cluster, start_python: StartPython) -> None:
    old = cluster.primary
    create_tags(old, "before")
    with frozen(old.data):
        writer = start_python(old, _WRITE)
        new = cluster.wait_primary(cluster.others(old))
        create_tags(new, "after")
        assert f"{old.name}: The disk of {old.data} hangs." in " ".join(new.report()["reasons"])
    assert writer.wait() != 0
    assert_recovers(cluster, "before", "after")


@pytest.mark.exhaustive
def test_the_disk_of_the_standby_hangs_while_nothing_is_written(cluster: Cluster) -> None:
    primary, standby = cluster.primary, cluster.standby
    with frozen(standby.data):
        primary.wait_for(lambda: set(primary.standby_names()) - {standby.name}, "the third node is the standby")
        create_tags(primary, "after")
    assert_recovers(cluster, "after")
    assert primary.is_primary()


@pytest.mark.exhaustive
def test_commits_fail_for_an_unknown_reason(cluster: Cluster, start_python: StartPython) -> None:
    old = cluster.primary
    limit_files_of_litefs(old)
    assert start_python(old, _WRITE).wait() != 0
    old.wait_for(lambda: "The last write to db.sqlite3 failed" in problems(old) or not old.is_primary(), "a report")
    create_tags(cluster.wait_primary(cluster.others(old)), "after")
    assert old.found("writes to db.sqlite3 have been failing")
    assert_recovers(cluster, "after")


def test_litefs_ignores_commits(cluster: Cluster) -> None:
    old, update = cluster.primary, "UPDATE cluster_tag SET name = 'ignored'"
    create_tags(old, "before")
    with closing(open_connection(old)) as connection, connection.cursor() as cursor:
        commit_damaged_frames(old)
        with pytest.raises(CommitOutcomeUnknown):
            cursor.execute(update)
        with pytest.raises(OperationalError, match="has not recorded an earlier commit"):
            cursor.execute(update)  # this would change no page, and so need no TXID
        with pytest.raises(NotOnStandby, match="has not recorded"):
            UnconfirmedReads(connection.database_file, connection.connection.role.received_file).are_received()
        create_tags(cluster.wait_primary(cluster.others(old)), "after")
    assert_recovers(cluster, "before", "after")
    cluster.promote(old)
    create_tags(old, "again")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("code", "message", "saved"),
    [
        (_BLOCKED_WRITE, "a write to db.sqlite3 has made no progress", []),
        (_STOPPED_IN_COMMIT, "process {pid} is stopped", ["stopped-0"]),
    ],
    ids=["unknown reason", "stopped process"],
)
def test_a_commit_hangs(cluster: Cluster, start_python: StartPython, code: str, message: str, saved: list[str]) -> None:
    old = cluster.primary
    writer = start_python(old, code)
    create_tags(cluster.wait_primary(cluster.others(old)), "after")
    assert old.found(message.format(pid=writer.pid))
    assert_recovers(cluster, *saved, "after")


@pytest.mark.exhaustive
def test_a_primary_that_no_node_can_replace_keeps_serving_reads(single: Cluster) -> None:
    node = single.primary
    create_tags(node, "before")
    litefs = node.litefs_process()
    with closing(sqlite3.connect(node.database())) as reader:
        reader.execute("SELECT * FROM cluster_tag").fetchall()
        with frozen(node.data):
            wait_for_problem(node, "hangs")
            assert reader.execute("SELECT name FROM cluster_tag").fetchall() == [("before",)]
    assert_recovers(single, "before")
    assert node.litefs_process() == litefs


@pytest.mark.exhaustive
def test_a_fixed_primary_restarts_litefs_if_commits_fail(single: Cluster, start_python: StartPython) -> None:
    with single.primary.remounting():
        limit_files_of_litefs(single.primary)
        assert start_python(single.primary, _WRITE).wait() != 0
    create_tags(single.wait_primary(), "after")
    assert_recovers(single, "after")


def test_a_process_is_stopped_with_only_the_commit_lock(single: Cluster, start_python: StartPython) -> None:
    with single.primary.remounting():
        writer = start_python(single.primary, _STOPPED_AFTER_COMMIT)
    assert single.primary.found(f"process {writer.pid} is stopped")
    create_tags(single.wait_primary(), "after")
    assert_recovers(single, "stopped", "after")


@pytest.mark.exhaustive
def test_an_open_transaction_is_reported_and_not_ended(single: Cluster, start_python: StartPython) -> None:
    node = single.primary
    process = start_python(node, _OPEN_TRANSACTION)
    wait_for_problem(node, f"process {process.pid} ")
    process.send_signal(signal.SIGUSR1)
    assert process.wait() == 0
    with closing(sqlite3.connect(node.database(), isolation_level=None)) as shell:
        shell.executescript("BEGIN; INSERT INTO cluster_tag (name) VALUES ('shell')")
        wait_for_problem(node, "dbshell")
        shell.execute("COMMIT")
    assert_recovers(single, "long", "shell")
