"""A commit during a failure of its node waits for its outcome, and a primary of three nodes never saves alone."""

import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest
from django.db import OperationalError, transaction

from litefs_django.cluster.replication import unreplicated
from litefs_django.cluster.standby.received_file import ReceivedFile, State
from litefs_django.db.backends.sqlite3.writing.confirmation import Confirmation
from litefs_django.exceptions import CommitOutcomeUnknown
from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node
from tests.support.project.models import Tag
from tests.support.variants import exhaustive

pytestmark = pytest.mark.django_db(databases=[])


@contextmanager
def ordering(node: Node, name: str, hooks: list[str], fault: Callable[[], object]) -> Iterator[Future[None]]:
    """Commit a tag in a thread, just after `fault`. Its hook adds the name to `hooks`."""

    def order() -> None:
        with closing(open_connection(node)) as connection, transaction.atomic(connection.alias):
            Tag.objects.using(connection.alias).create(name=name)
            transaction.on_commit(lambda: hooks.append(name), connection.alias)
            fault()

    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(order)


def wait_until_replica(node: Node) -> None:
    node.wait_for(lambda: not node.node_file.has_valid_lease(), "it has lost the lease")


def test_a_cut_off_commit_is_not_saved(hosts: Cluster) -> None:
    primary = hosts.primary
    hooks: list[str] = []
    with ordering(primary, "lost", hooks, lambda: hosts.network.isolate(hosts.host(primary))) as order:
        hosts.wait_primary(hosts.others(primary))
        assert not order.done()
        hosts.network.heal()
        with pytest.raises(OperationalError, match="Nothing was written") as raised:
            order.result()
    assert not isinstance(raised.value, CommitOutcomeUnknown)
    hosts.wait_settled()
    hosts.wait_equal()
    assert (hooks, primary.tags()) == ([], [])
    # No client has seen this commit succeed, so its file is kept, and nobody has to look at it.
    directory = primary.data / unreplicated.DIRECTORY / DATABASE / unreplicated.UNACKNOWLEDGED
    primary.wait_for(lambda: list(directory.glob("*.ltx")), "it has set the transaction aside")
    assert primary.report()["unreplicated"] == []


def test_a_commit_that_the_next_primary_has_is_saved(hosts: Cluster) -> None:
    """The standby receives it, but its confirmation does not arrive."""
    primary = hosts.primary
    hooks: list[str] = []
    deaf = [(hosts.host(other), hosts.host(primary)) for other in hosts.others(primary)]
    with ordering(primary, "saved", hooks, lambda: hosts.network.fail(cut=deaf)) as order:
        successor = hosts.wait_primary(hosts.others(primary))
        assert successor.tags() == ["saved"]
        assert not hooks
        hosts.network.heal()
        order.result()
    assert hooks == ["saved"]
    hosts.wait_settled()


@pytest.mark.exhaustive
def test_all_other_nodes_are_silent_for_a_while(hosts: Cluster) -> None:
    primary = hosts.primary
    hooks: list[str] = []
    with ExitStack() as pauses:

        def pause() -> None:
            for node in hosts.others(primary):
                pauses.enter_context(node.paused("all"))

        with ordering(primary, "order", hooks, pause) as order:
            wait_until_replica(primary)
            pauses.close()
            assert not isinstance(order.exception(), CommitOutcomeUnknown)
    hosts.wait_settled()
    hosts.wait_equal()
    assert primary.tags() == hooks == ([] if order.exception() else ["order"])


@pytest.mark.exhaustive
def test_without_a_majority_the_outcome_is_unknown(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(FORWARDING_TIMEOUT=4)
    primary = cluster.wait_settled()
    hooks: list[str] = []

    def kill_others() -> None:
        for node in cluster.others(primary):
            node.kill("all")

    with ordering(primary, "order", hooks, kill_others) as order:
        assert isinstance(order.exception(), CommitOutcomeUnknown)
    assert "have not decided in 4 s" in str(order.exception())
    assert not hooks


@pytest.mark.parametrize("kills", [2, exhaustive(3)])
def test_litefs_dies_among_commits(hosts: Cluster, kills: int) -> None:
    """Single statements, groups and blocks each return if they are saved, and raise a plain error if not."""
    saved: list[str] = []
    unknown: list[BaseException] = []

    def write(node: Node, prefix: str, is_atomic: bool, stop: threading.Event) -> None:
        with closing(open_connection(node)) as connection:
            count = 0
            while not stop.is_set():
                count += 1
                try:
                    with transaction.atomic(connection.alias) if is_atomic else ExitStack():
                        Tag.objects.using(connection.alias).create(name=f"{prefix}-{count}")
                except CommitOutcomeUnknown as error:
                    unknown.append(error)
                except OperationalError:
                    return
                else:
                    saved.append(f"{prefix}-{count}")

    chance = random.Random(1)
    for kill in range(kills):
        primary, stop, before = hosts.wait_settled(), threading.Event(), len(saved)
        kinds = [[True], [False], [False, False, False, True]][kill % 3]
        with ThreadPoolExecutor(len(kinds)) as pool:
            writers = [pool.submit(write, primary, f"{kill}-{n}", kind, stop) for n, kind in enumerate(kinds)]
            primary.wait_for(lambda: len(saved) > before + 3, "it writes")  # noqa: B023
            time.sleep(chance.uniform(0, 0.02))
            with primary.remounting():
                primary.kill("litefs")
            stop.set()
        assert [writer.exception() for writer in writers] == [None] * len(kinds)
    hosts.wait_settled()
    hosts.wait_equal()
    assert not unknown
    assert sorted(hosts.primary.tags()) == sorted(saved)


@pytest.mark.exhaustive
def test_the_node_leads_again_before_the_commit_is_checked(
    start_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = start_cluster(2, election="static").wait_settled()
    received = ReceivedFile(primary.run_path)
    grant = received.grant()
    confirm = Confirmation.confirm

    def confirm_late(*args: Any, **kwargs: Any) -> None:
        primary.kill("litefs")
        primary.wait_for(lambda: received.grant() > grant, "it is the primary again")
        confirm(*args, **kwargs)

    hooks: list[str] = []
    with ordering(primary, "order", hooks, lambda: monkeypatch.setattr(Confirmation, "confirm", confirm_late)) as order:
        order.result()
    assert primary.tags() == hooks == ["order"]


def test_a_write_waits_for_a_standby(hosts: Cluster) -> None:
    """The replicas vote, but receive nothing."""
    primary = hosts.primary
    received = ReceivedFile(primary.run_path)
    hooks: list[str] = []
    with ExitStack() as pauses:
        for node in hosts.others(primary):
            pauses.enter_context(node.paused("supervisor"))
            node.kill("litefs")
        with ordering(primary, "before", hooks, lambda: None) as before:
            primary.wait_for(lambda: received.state() is not State.WAITING, "it gives up on its standby")
            assert received.state() is State.REFUSING
            with ordering(primary, "after", hooks, lambda: None) as after:
                assert primary.tags() == ["before"]
                assert not hooks
                pauses.close()
                before.result()
                after.result()
    assert sorted(hooks) == ["after", "before"]
    hosts.wait_settled()
