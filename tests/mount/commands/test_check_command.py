"""litefs_check on a site's own LiteFS. tests/cluster/test_check_command.py has the nodes of litefs_run."""

import re
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import check, errors_in, level, of, reasons, run, succeed
from tests.support.machine import fill_disk, small_disk, wait_until
from tests.support.messages import MISSING_DATABASE
from tests.support.node import Node
from tests.support.plain import make_file, write

pytestmark = pytest.mark.slow


@pytest.fixture
def trio(trio: Cluster) -> Cluster:
    """A healthy replica can send requests to the primary. With "replay", it needs no server for that."""
    for node in trio.nodes:
        node.litefs["FORWARDING"] = "replay"
    return trio


@pytest.mark.exhaustive
def test_missing_migrations(trio: Cluster) -> None:
    position = trio.primary.position()
    for node, fix in zip(trio.nodes, ["Run litefs_migrate.", "Migrate the primary (node1)"], strict=False):
        code, found = check(node)
        assert (code, level(found, "migrations")) == (0, "warning")
        assert re.fullmatch(
            r"database 'default' \(db.sqlite3\) lacks \S+ and \d+ more\.", of(found, "migrations")["message"]
        )
        assert of(found, "migrations")["hint"].startswith(fix)
    assert trio.primary.position() == position


@pytest.mark.exhaustive
def test_missing_database_is_not_created(node: Node) -> None:
    _, printed, _ = run(node, "litefs_check")
    assert f"warning  migrations   {MISSING_DATABASE}" in printed
    assert not node.database().exists()


def test_a_primary_that_is_down(trio: Cluster) -> None:
    trio.primary.kill()
    wait_until(lambda: reasons(trio.replica), "the replica notices")
    assert [it["rule"] for it in check(trio.replica)[1] if it["level"] == "error"] == ["replica-behind"]
    _, found = check(trio.primary)
    assert level(found, "mount") == "error"
    assert str(trio.primary.mount) in of(found, "mount")["message"]


@pytest.mark.exhaustive
def test_a_litefs_that_is_stopped(trio: Cluster) -> None:
    node = trio.primary
    with node.paused("litefs"):
        _, found = check(node)
        assert errors_in(found) == [f"node1: LiteFS does not respond on {node.mount}."]
        assert not [it for it in found if it["subject"] == "migrations"]
        succeed(node, "check", "--deploy", "--tag", "litefs")
    assert errors_in(check(node)[1]) == []


@pytest.mark.exhaustive
def test_disk_space(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "nodes", 1, bare=True)
    (node,) = cluster.nodes
    with small_disk(node.data, 150), cluster:
        make_file(node.database(), before="PRAGMA journal_mode = WAL")
        assert not [it for it in check(node)[1] if it["subject"] == "disk"]
        write(node, "INSERT INTO t (filler) VALUES (randomblob(42000000))")
        finding = of(check(node)[1], "disk")
        assert finding["level"] == "warning"
        assert finding["rule"] == "disk-low"
        assert re.match(r"Have 8\d\.\d MB free", finding["hint"])
        fill_disk(node.data, 2 << 20)
        finding = of(check(node)[1], "disk")
        assert finding["level"] == "error"
        assert "commits are about to fail" in finding["message"]


@pytest.mark.exhaustive
def test_invalid_settings_are_the_only_findings(node: Node) -> None:
    code, found = check(node, MAX_LAG="10s")
    assert code == 1
    (finding,) = found
    assert finding["id"] == "litefs_django.E003"
    assert finding["hint"] == "Write seconds, like 10, or timedelta(seconds=10)."


@pytest.mark.exhaustive
def test_without_litefs(node: Node, tmp_path: Path) -> None:
    code, found = check(node, ENABLED=False)
    assert code == 1  # this machine is a node
    assert 'LITEFS["ENABLED"] is False' in errors_in(found)[0]

    code, found = check(node, ENABLED=False, MOUNT_PATH=str(tmp_path / "none"), DATA_PATH=str(tmp_path / "no_data"))
    assert code == 0
    assert [finding["level"] for finding in found] == ["warning"]
