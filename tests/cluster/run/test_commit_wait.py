"""Commits while the standby is not responding, on two nodes with data and a witness."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from django.contrib.auth.models import Group
from django.db import OperationalError, transaction

from litefs_django._litefs.synchronous.received_file import ReceivedFile, State
from litefs_django.db.backends.sqlite3.writing import standby_wait
from litefs_django.exceptions import CommitOutcomeUnknown
from tests.cluster.run.connections import connection_to
from tests.cluster.run.nodes import SupervisedNode, primary_of
from tests.cluster.run.test_raft import others
from tests.cluster.run.test_standby import nodes
from tests.machine import suspend

__all__ = ["nodes"]

pytestmark = [pytest.mark.cluster, pytest.mark.django_db(databases=[])]


@contextmanager
def silent_standby(nodes: list[SupervisedNode], primary: SupervisedNode) -> Iterator[None]:
    """Suspend the process that confirms transactions."""
    primary.wait_for(primary.has_standby, "there is a standby")
    (standby,) = others(nodes[:2], primary)
    (process,) = standby.lease_processes()
    suspend(process.pid)
    yield
    if process.is_running():  # its supervisor may have replaced it
        process.resume()


def test_commits_and_hooks_wait_until_the_primary_is_alone(
    nodes: list[SupervisedNode], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(standby_wait, "_SLOW_STANDBY", 0.2)
    primary = primary_of(nodes[:2])
    received, states = ReceivedFile(primary.run_path), []
    with closing(connection_to(primary)) as connection:
        with silent_standby(nodes, primary), transaction.atomic(connection.alias):
            Group.objects.using(connection.alias).create(name="a")
            transaction.on_commit(lambda: states.append(received.state()), connection.alias)
        assert states == [State.ALONE]
        assert caplog.messages == ["A commit to db.sqlite3 is still waiting for the standby after 0.2 s."]

        with silent_standby(nodes, primary):
            Group.objects.using(connection.alias).create(name="in autocommit mode")
            assert received.state() is State.ALONE

        def rows() -> Iterator[list[str]]:
            yield from (["b"], ["c"])
            assert received.state() is State.WAITING, "the rows share one wait"

        with silent_standby(nodes, primary), connection.cursor() as cursor:
            cursor.executemany("INSERT INTO auth_group (name) VALUES (%s)", rows())  # type: ignore[arg-type]
            assert received.state() is State.ALONE


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["strict"], indirect=True)
def test_strict(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes[:2])
    with closing(connection_to(primary)) as connection:
        groups = Group.objects.using(connection.alias)

        @transaction.atomic(connection.alias)
        def write() -> None:
            groups.create(name="unknown")
            transaction.on_commit(lambda: pytest.fail("The hook ran."), connection.alias)

        with silent_standby(nodes, primary):
            with pytest.raises(CommitOutcomeUnknown, match="no other node has received it"):
                write()
            with pytest.raises(OperationalError, match="Nothing was written"):
                groups.create(name="refused")
            primary.wait_for_line("this node refuses them")
        primary.wait_for(primary.has_standby, "the standby is back")
        groups.create(name="acknowledged")
        assert {group.name for group in groups} == {"unknown", "acknowledged"}
