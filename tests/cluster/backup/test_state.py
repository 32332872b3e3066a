"""The state of the backup, as each kind of cluster shows it."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from litefs_django._litefs.config.parse import parse_settings
from litefs_django._litefs.diagnosis import backup_report
from litefs_django._litefs.diagnosis.status import ClusterStatus, cluster_status
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes, static_nodes
from tests.machine import wait_until

pytestmark = pytest.mark.cluster

RENDER = "from litefs_django import conf; from litefs_django.monitoring.node_metrics import render"
METRICS = ("shell", "-c", f"{RENDER}; print(render(conf.get_settings()).decode())")


@pytest.fixture(params=["raft", "static", "single"])
def nodes(request: pytest.FixtureRequest, tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    """The primary, and a replica except for "single"."""
    make, count = raft_nodes if request.param == "raft" else static_nodes, 1 if request.param == "single" else 2
    with ExitStack() as stack:
        found = make(count, tmp_path, litefs_binary, BACKUP=f"file://{tmp_path}/backup")
        for node in found:
            stack.enter_context(node).start("--migrate")
        primary = primary_of(found)
        yield sorted(found, key=lambda node: node is not primary)


def status(node: SupervisedNode) -> ClusterStatus:
    return cluster_status(parse_settings(node.litefs, {"default": DATABASE}))


def wait_until_tested(primary: SupervisedNode) -> None:
    def is_tested() -> bool:
        return any(backup.tested_at for backup in status(primary).backups)

    wait_until(is_tested, "the backup is tested", context=primary.output)


@pytest.mark.slow
@pytest.mark.ci_variants("raft", "single")
def test_primary(nodes: list[SupervisedNode]) -> None:
    primary = nodes[0]
    wait_until_tested(primary)
    output = primary.run_command("litefs_status").stdout
    (row,) = (line for line in output.splitlines() if line.startswith("BACKUP"))
    assert f"{DATABASE}: " in row
    assert " s behind, last tested " in row
    answer: dict[str, Any] = json.loads(primary.run_command("litefs_status", "--format=json").stdout.splitlines()[-1])
    (backup,) = answer["backups"]
    assert (backup["database"], backup["node"], backup["error"]) == (DATABASE, primary.name, None)
    assert backup["behind"] < 30
    assert 'litefs_django_backup_failing_seconds{alias="default"} 0.0' in primary.run_command(*METRICS).stdout


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["single"], indirect=True)
def test_outage(nodes: list[SupervisedNode], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = nodes[0]
    wait_until_tested(primary)
    (tmp_path / "backup").rename(tmp_path / "away")
    (tmp_path / "backup").touch()
    with closing(sqlite3.connect(primary.mount / DATABASE)) as connection:
        connection.execute("CREATE TABLE not_stored (id)")
    monkeypatch.setattr(backup_report, "_PATIENCE", 3.0)

    def is_reported() -> bool:
        return any("The backup of" in problem.message for problem in status(primary).problems)

    wait_until(is_reported, "the problem is reported", context=primary.output)
    (tmp_path / "backup").unlink()
    (tmp_path / "away").rename(tmp_path / "backup")
    wait_until(lambda: not is_reported(), "the backup is complete again", context=primary.output)


@pytest.mark.slow
@pytest.mark.ci_variants("raft")
def test_replica(nodes: list[SupervisedNode]) -> None:
    """With Raft, each node shows the state. Otherwise only the primary does."""
    wait_until_tested(nodes[0])
    for replica in nodes[1:]:
        assert "litefs_django_backup_behind_seconds{" not in replica.run_command(*METRICS).stdout
        is_raft = replica.litefs["LEADER_ELECTION"] == "raft"
        assert [backup.node for backup in status(replica).backups] == ([nodes[0].name] if is_raft else [])
