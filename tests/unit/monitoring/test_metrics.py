"""The metrics that exist, and the files that use them."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from prometheus_client import REGISTRY

from litefs_django import metrics  # noqa: F401  # importing it registers the metrics
from litefs_django.conf.parse import parse_settings
from litefs_django.health.facts import Facts
from litefs_django.health.status.results import NodeStatus
from litefs_django.monitoring.node_metrics import NodeCollector
from tests.support.fork_server import FORKED
from tests.support.machine import ROOT

DOCS = ROOT / "docs"
_SUFFIXES = {"counter": "_total"}


def existing() -> set[str]:
    """Return the names of all metrics of litefs_django."""
    families = [*REGISTRY.collect(), *NodeCollector(NodeStatus(name="a"), Facts(parse_settings({}, {}))).collect()]
    names = {family.name + _SUFFIXES.get(family.type, "") for family in families}
    return {name for name in names if name.startswith("litefs_django_")}


def used(text: str) -> set[str]:
    """Return the names of our metrics in a text, without the suffixes of a histogram's series."""
    return {re.sub("_(bucket|count|sum)$", "", name) for name in re.findall(r"litefs_django_\w+", text)}


@pytest.mark.parametrize("name", ["alerts.yml", "dashboard.json"])
def test_files_use_existing_metrics(name: str) -> None:
    text = (DOCS / "monitoring" / name).read_text()
    if name == "dashboard.json":
        text = " ".join(target["expr"] for panel in json.loads(text)["panels"] for target in panel["targets"])
    assert used(text)
    assert used(text) <= existing()


def test_all_metrics_are_documented() -> None:
    text = (DOCS / "reference" / "metrics.md").read_text()
    assert set(re.findall(r"^\| `(litefs_django_\w+)", text, re.MULTILINE)) == existing()


def test_without_prometheus_client() -> None:
    """The backend works, and /litefs/metrics names the missing package."""
    program = """
import sys
sys.modules["prometheus_client"] = None
import django
from django.conf import settings
settings.LITEFS["METRICS"] = {}
django.setup()
from django.test import RequestFactory
from litefs_django.monitoring import endpoints
from litefs_django import metrics
metrics.create_series(["default"])
metrics.observe_duration(metrics.commit_duration, 0.0, "default")
metrics.increment(metrics.unknown_commits, "default")
response = endpoints.find_endpoint(RequestFactory().get("/litefs/metrics"))()
print(response.status_code, response.content.decode())
"""
    output = subprocess.check_output([sys.executable, "-c", program], env=os.environ | FORKED, text=True)
    assert output.startswith("501 ")
    assert "prometheus-client>=0.20" in output


def test_missing_directory(tmp_path: Path) -> None:
    """Errors of prometheus_client do not fail a write."""
    program = """
import os
from litefs_django import metrics
os.rename(os.environ["PROMETHEUS_MULTIPROC_DIR"], os.environ["PROMETHEUS_MULTIPROC_DIR"] + "-removed")
for _ in range(2):
    metrics.increment(metrics.refused_writes, "default")
    if os.fork() == 0:  # opens new files
        metrics.observe_duration(metrics.read_your_writes_wait, 0.0)
        os._exit(0)
    assert os.wait()[1] == 0
"""
    directory = tmp_path / "metrics"
    directory.mkdir()
    environment = {**os.environ, "PROMETHEUS_MULTIPROC_DIR": str(directory)}
    subprocess.run([sys.executable, "-c", program], env=environment, check=True)
