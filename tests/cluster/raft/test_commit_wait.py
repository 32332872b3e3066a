"""Commits while the standby is not responding, on two nodes with data and a witness."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing

import pytest
from django.db import OperationalError, transaction

from litefs_django.cluster.standby.received_file import ReceivedFile, State
from litefs_django.db.backends.sqlite3.writing import standby_wait
from litefs_django.exceptions import CommitOutcomeUnknown
from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.messages import NOT_RECEIVED
from tests.support.project.models import Tag

pytestmark = pytest.mark.django_db(databases=[])


def silent_standby(pair: Cluster) -> AbstractContextManager[None]:
    """Suspend the process that confirms transactions."""
    pair.wait_settled()
    return pair.standby.paused("lease")


def test_commits_and_hooks_wait_until_the_primary_is_alone(
    pair: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(standby_wait, "_SLOW_STANDBY", 0.2)
    primary = pair.primary
    received, states = ReceivedFile(primary.run_path), []
    with closing(open_connection(primary)) as connection:
        with silent_standby(pair), transaction.atomic(connection.alias):
            Tag.objects.using(connection.alias).create(name="a")
            transaction.on_commit(lambda: states.append(received.state()), connection.alias)
        assert states == [State.ALONE]
        assert caplog.messages == ["A commit to db.sqlite3 is still waiting for the standby after 0.2 s."]

        with silent_standby(pair):
            Tag.objects.using(connection.alias).create(name="in autocommit mode")
            assert received.state() is State.ALONE

        def rows() -> Iterator[list[str]]:
            yield from (["b"], ["c"])
            assert received.state() is State.WAITING, "the rows share one wait"

        with silent_standby(pair), connection.cursor() as cursor:
            cursor.executemany("INSERT INTO cluster_tag (name) VALUES (%s)", rows())
            assert received.state() is State.ALONE


@pytest.mark.slow
def test_strict(strict_pair: Cluster) -> None:
    """FORWARDING_TIMEOUT limits the wait for a standby."""
    primary = strict_pair.primary
    with closing(open_connection(primary)) as connection:
        tags = Tag.objects.using(connection.alias)

        @transaction.atomic(connection.alias)
        def write() -> None:
            tags.create(name="unknown")
            transaction.on_commit(lambda: pytest.fail("The hook ran."), connection.alias)

        with silent_standby(strict_pair):
            with pytest.raises(CommitOutcomeUnknown, match=NOT_RECEIVED):
                write()
            with pytest.raises(OperationalError, match="Nothing was written"):
                tags.create(name="refused")
            primary.wait_for_line("this node saves none")
        primary.wait_for(primary.has_standby, "the standby is back")
        tags.create(name="acknowledged")
        assert primary.tags() == ["unknown", "acknowledged"]
