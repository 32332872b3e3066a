"""The state of the backup, as each kind of cluster shows it."""

from pathlib import Path

import pytest

from litefs_django.health import backup as backup_health
from litefs_django.health.status.collecting import cluster_status
from tests.support.backups import add_names
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.health import problems, wait_until_healthy
from tests.support.node import DATABASE, Node

RENDER = "from litefs_django.conf import site_conf; from litefs_django.monitoring.node_metrics import render"
METRICS = ("shell", "-c", f"{RENDER}; print(render(site_conf.get_settings()).decode())")


pytestmark = pytest.mark.slow


def wait_until_tested(primary: Node) -> None:
    primary.wait_for(lambda: any(it.tested_at for it in cluster_status(primary.settings).backups), "it is tested")


@pytest.mark.exhaustive
def test_state(start_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = start_cluster(2, BACKUP=f"file://{tmp_path}/backup", LEASE_TTL=LONG_LEASE)
    primary, replica = cluster.primary, cluster.replica
    wait_until_tested(primary)
    output = primary.run_command("litefs_status").stdout
    (row,) = (line for line in output.splitlines() if line.startswith("BACKUP"))
    assert f"{DATABASE}: " in row
    assert " s behind, last tested " in row
    (backup,) = primary.report()["backups"]
    assert (backup["database"], backup["node"], backup["error"]) == (DATABASE, primary.name, None)
    assert backup["behind"] < 30
    assert 'litefs_django_backup_failing_seconds{alias="default"} 0.0' in primary.succeed(*METRICS)

    assert "litefs_django_backup_behind_seconds{" not in replica.succeed(*METRICS)
    shown = [backup.node for backup in cluster_status(replica.settings).backups]
    assert shown == [primary.name]


def test_outage(start_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = start_cluster(1, election="static", BACKUP=f"file://{tmp_path}/backup").primary
    wait_until_tested(primary)
    (tmp_path / "backup").rename(tmp_path / "away")
    (tmp_path / "backup").touch()
    add_names(primary, "not stored")
    monkeypatch.setattr(backup_health, "_INTERRUPTION_TIMEOUT", 3.0)
    primary.wait_for(lambda: "The backup of" in problems(primary), "the problem is reported")
    (tmp_path / "backup").unlink()
    (tmp_path / "away").rename(tmp_path / "backup")
    wait_until_healthy(primary)
