"""Checks of switchovers."""

from litefs_django.system.file_lock import commit_lock_path
from tests.support.cluster import Cluster
from tests.support.locks import held
from tests.support.node import DATABASE
from tests.support.tags import assert_all_have, create_tags
from tests.support.writers import Writers


def assert_unharmed(cluster: Cluster, *names: str) -> None:
    """Check that the primary accepts writes, all nodes have these tags, no commit lock is held, and no LiteFS ended."""
    create_tags(cluster.primary, "afterwards")
    assert_all_have(cluster, *names, "afterwards")
    with held(*(commit_lock_path(node.run_path, DATABASE) for node in cluster.nodes)):
        assert not [line for node in cluster.nodes for line in node.found("LiteFS exited")]


def switch_over_under_load(cluster: Cluster, writers: Writers, rounds: int) -> None:
    """Check that switchovers lose no write, and end no process."""
    with writers:
        for _ in range(rounds):
            writers.wait_for_more(50)
            cluster.promote(cluster.replica)
        writers.wait_for_more(20)
    assert_unharmed(cluster)
    writers.assert_stored()
    assert not writers.killed_by_sigbus
