"""Nodes of this code start on what the clusters of earlier releases have written (tests/released/frozen.py)."""

from pathlib import Path
from typing import Any

import pytest

from tests.released import frozen
from tests.released.frozen import Archive, Facts, Tables
from tests.support.backups import wait_until_stored
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.health import wait_until_healthy
from tests.support.node import DATABASE, Node
from tests.support.stored_data import content, data_of, stored_data
from tests.support.variants import exhaustive, slow
from tests.support.visitor import Outcome, Visitor

OLDEST, *BETWEEN, NEWEST = frozen.WITH_RAFT
# What only nodes read is the same in another format: 4 has the files of 5, 6 those of 5 and 7, and 9 and 10 those of
# 8 and 11. tests/unit/test_frozen_data.py checks the data of each format.
DISTINCT = [archive for archive in BETWEEN if archive.format not in (4, 6, 9, 10)]


def thaw(make_cluster: MakeCluster, archive: Archive, directory: Path, **options: Any) -> tuple[Cluster, Facts]:
    """Return nodes that have the archive's data, and have not started. No moment of their backup expires."""
    if archive.has_backup:
        options["BACKUP_KEEP"] = None
    cluster = make_cluster(**frozen.cluster_options(archive, directory), **options)
    return cluster, frozen.thaw(archive, directory)


def check_all_data(cluster: Cluster, archive: Archive, facts: Facts) -> None:
    """Compare each node with the facts. Then write, and compare the backup."""
    cluster.wait_equal(*facts.databases)
    assert cluster.primary.lease_status()["state"]["cluster_id"] == facts.cluster_id
    for node in cluster.nodes:
        assert node.tags() == facts.tags
        assert {name: frozen.tables(node.database(name)) for name in facts.databases} == facts.databases
    laggard = cluster.node(facts.laggard)
    check_files(laggard, archive, facts)

    visitor = Visitor(frozen.VISITOR)
    visitor.cookies = dict(facts.cookies)
    read = visitor.read(laggard)
    assert (read.value, read.session) == (facts.counter, facts.counter), read
    wrote = visitor.write(laggard)
    assert (wrote.outcome, wrote.value) == (Outcome.ACKNOWLEDGED, facts.counter + 1), wrote

    if archive.has_backup:
        check_backup(cluster.primary, facts)
    wait_until_healthy(cluster.primary)


def check_files(node: Node, archive: Archive, facts: Facts) -> None:
    if archive.has_uploads:
        assert stored_data(node, "show") == data_of(frozen.UPLOAD)
        assert node.fetch("GET", facts.upload_url).body == content(frozen.UPLOAD)
    if archive.has_directories:
        assert (node.media / frozen.SHARED_FILE).read_text() == frozen.SHARED_TEXT
    if archive.has_signed_urls:
        assert frozen.open_signed_urls(node, facts) == facts.signed_in_database | facts.signed_in_directory


def check_backup(primary: Node, facts: Facts) -> None:
    """This code continues the backup, and each earlier moment remains."""
    for database in facts.databases:
        wait_until_stored(primary, database)
    assert restored_tables(primary) == frozen.tables(primary.database(DATABASE))
    assert {moment: restored_tables(primary, "--at", moment) for moment in facts.moments} == facts.moments
    primary.succeed("litefs_backups", "--verify")


def restored_tables(node: Node, *options: str) -> Tables:
    copy = node.directory / "restored.sqlite3"
    copy.unlink(missing_ok=True)
    node.succeed("litefs_restore", "default", "--output", str(copy), *options)
    return frozen.tables(copy)


@pytest.mark.parametrize("archive", [slow(OLDEST), *map(exhaustive, DISTINCT), slow(NEWEST)], ids=str)
def test_all_data_opens(make_cluster: MakeCluster, tmp_path: Path, archive: Archive) -> None:
    cluster, facts = thaw(make_cluster, archive, tmp_path)
    if archive.has_spool:
        # Without the former primary, the last write can only come from the spool.
        cluster.start(nodes=cluster.others(cluster.node(facts.primary)))
        assert cluster.primary.name == facts.successor
        assert cluster.primary.found("from the spool before taking over")
    cluster.start()
    check_all_data(cluster, archive, facts)


@pytest.mark.exhaustive
def test_a_fixed_primary_keeps_its_role_and_its_data(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """The earlier nodes have used LiteFS's static lease, so they have none of Raft's files."""
    tuning = {"lease": {"reconnect-delay": "100ms"}}  # as the earlier nodes had it
    cluster, facts = thaw(make_cluster, frozen.FIXED_PRIMARY, tmp_path, election="static", LITEFS_YML=tuning)
    primary = cluster.node(facts.primary)
    for node in cluster.others(primary):
        node.start()
    for node in cluster.others(primary):
        node.wait_for(node.lease_status, "the lease process runs")
    cluster.start()
    assert cluster.wait_primary() is primary
    check_all_data(cluster, frozen.FIXED_PRIMARY, facts)


@pytest.mark.exhaustive
def test_a_replica_that_lags_does_not_become_the_fixed_primary(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, facts = thaw(make_cluster, frozen.FIXED_PRIMARY, tmp_path, election="static")
    laggard = cluster.node(facts.laggard)
    for node in cluster.nodes:
        node.litefs["PRIMARY"] = laggard.name
        node.start()
    laggard.wait_for(lambda: "lacks transactions" in refusal(laggard), "it leaves the lease free")
    assert not laggard.is_primary()

    for node in cluster.nodes:
        node.stop()
        node.litefs["PRIMARY"] = facts.primary
    cluster.start()
    check_all_data(cluster, frozen.FIXED_PRIMARY, facts)


@pytest.mark.exhaustive
def test_a_consul_cluster_changes_to_raft(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """Both replicas lack writes of the former primary. They start first, and are a majority."""
    cluster, facts = thaw(make_cluster, frozen.CONSUL, tmp_path)
    former = cluster.node(facts.primary)
    replicas = cluster.others(former)
    for node in replicas:
        node.start()
    for node in replicas:
        node.wait_for_line(f"Waiting for {former.name}.")

    # The former primary's LiteFS is slow to start, so only its lease process can report its data.
    former.start()
    (litefs,) = former.wait_for(lambda: former.processes("litefs"), "LiteFS has started")
    litefs.suspend()
    cluster.wait_for(lambda: all(former.name in refusal(node) for node in replicas), "both leave the lease free")
    litefs.resume()
    for node in cluster.nodes:
        node.wait_ready()
    assert cluster.wait_settled() is former
    check_all_data(cluster, frozen.CONSUL, facts)


@pytest.mark.exhaustive
def test_a_consul_cluster_changes_to_raft_without_its_primary(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """Both replicas start with --bootstrap. The one that lags behind the other does not win."""
    cluster, facts = thaw(make_cluster, frozen.CONSUL, tmp_path)
    laggard, successor = cluster.node(facts.laggard), cluster.node(facts.successor)
    for node in (laggard, successor):
        node.start("--bootstrap")
    assert cluster.wait_settled() is successor
    cluster.wait_equal(*facts.databases)
    assert stored_data(laggard, "show") == data_of(frozen.UPLOAD)


def refusal(node: Node) -> str:
    """Return why the node does not take the lease."""
    return node.lease_status().get("refusal") or ""
