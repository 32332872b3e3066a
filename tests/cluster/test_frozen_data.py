"""This code opens what the clusters of earlier releases have written (tests/released/frozen.py)."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from litefs_django.directories.database import NAME as DIRECTORIES
from tests.released import frozen
from tests.support.backups import wait_until_stored
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node
from tests.support.stored_data import data_of, stored_data
from tests.support.visitor import Outcome, Visitor


def restored_tags(node: Node, copy: Path, *options: str) -> list[str]:
    node.succeed("litefs_restore", "default", "--output", str(copy), *options)
    with closing(sqlite3.connect(copy)) as connection:
        return [name for (name,) in connection.execute("SELECT name FROM cluster_tag ORDER BY id")]


@pytest.mark.slow
@pytest.mark.parametrize("commit", frozen.commits())
def test_all_data_opens(make_cluster: MakeCluster, tmp_path: Path, commit: str) -> None:
    cluster = make_cluster(**frozen.cluster_options(tmp_path))
    facts = frozen.thaw(commit, cluster)
    former, standby = cluster.node(facts.primary), cluster.node(facts.standby)

    # This comes first, because a running node deletes the moments that are older than the retention.
    moment = datetime.fromtimestamp(facts.moment, UTC).isoformat()
    assert restored_tags(standby, tmp_path / "earlier.sqlite3", "--at", moment) == facts.tags[:1]

    # Without the former primary, the last write can only come from the spool.
    cluster.start(nodes=cluster.others(former))
    assert cluster.primary is standby
    assert standby.found("from the spool before taking over")
    assert standby.lease_status()["state"]["cluster_id"] == facts.cluster_id
    cluster.start()

    visit = Visitor().tag(former)
    assert visit.outcome is Outcome.ACKNOWLEDGED, visit
    tags = [*facts.tags, visit.name]
    cluster.wait_equal(DATABASE, DIRECTORIES)
    for node in cluster.nodes:
        assert node.tags() == tags
        assert (node.media / frozen.SHARED_FILE).read_text() == frozen.SHARED_TEXT
    assert stored_data(former, "show") == data_of(frozen.UPLOAD)

    wait_until_stored(standby)
    assert restored_tags(standby, tmp_path / "latest.sqlite3") == tags
    standby.succeed("litefs_backups", "--verify")
