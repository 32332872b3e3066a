"""A command or a script on a replica reads what the primary has, or fails."""

import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.applications import python
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.tags import create_tags

# Prints the value of each line of its input, or the error.
SHELL = """
import sys, time
import django; django.setup()
from django.db import OperationalError, transaction
from litefs_django.db.backends.sqlite3.reading.catching_up import FRESH_FOR
from tests.support.project.models import Tag
count = Tag.objects.count
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OperationalError as error:
        print(type(error).__name__, error, flush=True)
"""


class Shell:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def send(self, line: str) -> None:
        print(line, file=self._process.stdin, flush=True)

    def ask(self, line: str) -> str:
        self.send(line)
        return self.answer()

    def answer(self) -> str:
        assert self._process.stdout is not None
        return str(self._process.stdout.readline()).strip()


@contextmanager
def open_shell(node: Node) -> Iterator[Shell]:
    with node.popen(python(SHELL), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield Shell(process)
        finally:
            process.kill()


@contextmanager
def lagging(node: Node) -> Iterator[None]:
    """Keep LiteFS from applying transactions, with a read that the backend cannot cancel."""
    with closing(sqlite3.connect(f"file:{node.database()}?mode=ro", uri=True, isolation_level=None)) as connection:
        connection.execute("BEGIN")
        connection.execute("SELECT * FROM sqlite_master").fetchall()
        yield


@pytest.mark.django_db(databases=[])
def test_a_replica_that_lags(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = cluster.primary
    (replica,) = cluster.others(primary, cluster.standby)
    monkeypatch.setitem(replica.litefs, "FORWARDING_TIMEOUT", 1)
    cluster.wait_equal()
    with open_shell(replica) as shell:
        with lagging(replica):
            create_tags(primary, "first", "second", "third")
            assert "has not caught up with the primary" in shell.ask("count()")
            assert "has not caught up with the primary" in shell.ask("transaction.atomic(count)()")
            assert shell.ask("Tag.objects.create()").startswith("NotPrimaryError")
            shell.send("count()")
        assert shell.answer() == "3"

        assert shell.ask("next(rows := Tag.objects.order_by('pk').iterator(1)).name") == "first"
        create_tags(primary, "fourth")
        assert shell.ask("time.sleep(FRESH_FOR) or count()") == "3", "it does not wait for its own read"
        assert shell.ask("rows.close() or time.sleep(FRESH_FOR) or count()") == "4"


@pytest.mark.exhaustive
@pytest.mark.parametrize("election", ["raft", "static"])
def test_a_replica_without_a_primary(start_cluster: MakeCluster, tmp_path: Path, election: str) -> None:
    cluster = start_cluster(2, election=election, FORWARDING_TIMEOUT=2)
    primary, replica = cluster.primary, cluster.replica
    primary.tag("first")
    with open_shell(replica) as shell:
        assert shell.ask("count()") == "1"
        for node in cluster.others(replica):
            node.kill("supervisor")
        assert "may be out of date on node" in shell.ask("time.sleep(FRESH_FOR) or count()")
    dump = replica.run_command("dumpdata", "cluster.Tag")
    assert dump.returncode == 1
    assert "use manage.py dbshell or litefs_export" in dump.stdout
    replica.succeed("litefs_export", "default", str(tmp_path / "copy"))
    assert "Traceback" not in replica.run_command("litefs_status").stdout
