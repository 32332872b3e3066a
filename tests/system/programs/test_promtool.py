"""Prometheus's own checks of the alerts and the metrics."""

import subprocess

from tests.support.fixtures import MakeCluster
from tests.support.machine import ROOT
from tests.support.metrics import WITH_METRICS
from tests.support.visitor import Visitor


def test_alerts() -> None:
    subprocess.run(["promtool", "check", "rules", ROOT / "docs/monitoring/alerts.yml"], check=True)
    subprocess.run(["promtool", "test", "rules", ROOT / "tests/unit/monitoring/alerts.yml"], check=True)


def test_metrics(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(2, **WITH_METRICS)
    assert Visitor().write(cluster.replica, method="GET").status == 200
    for node in cluster.nodes:
        page = node.fetch("GET", "/litefs/metrics").text
        assert "litefs_django_up" in page
        checked = subprocess.run(
            ["promtool", "check", "metrics"], input=page, capture_output=True, text=True, check=False
        )
        # 3: style, which LiteFS's and django-prometheus's names do not follow.
        assert checked.returncode in (0, 3), checked.stderr
        assert "litefs_django_" not in checked.stderr
