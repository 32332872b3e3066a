"""Cost of the metrics for a page that reads and one that writes, on the primary.

One process serves the pages in turn with the metrics, as under litefs_run, and without them. If django-prometheus is
installed, its metrics of queries are included. Times are processor time, without that of LiteFS.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from typing import Any

from tests.benchmarks.sides import cluster

MAXIMUM = 1.02


def run() -> list[dict[str, Any]]:
    """One row for each page. Times are of one page, in ms."""
    with (
        cluster(has_all_tables=True) as nodes,
        # The default RUN_PATH is on a tmpfs, too.
        tempfile.TemporaryDirectory(prefix="litefs-bench-", dir="/dev/shm") as metrics,
    ):
        apps = ["django_prometheus"] if find_spec("django_prometheus") else []
        nodes.primary.django = {"PAGES": "all", "MORE_APPS": apps}
        environment = nodes.primary.variables(CONN_MAX_AGE=None) | {"PROMETHEUS_MULTIPROC_DIR": metrics}
        command = [sys.executable, "-m", "tests.benchmarks.metrics_process"]
        process = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True)
        figures: list[dict[str, Any]] = json.loads(process.stdout)
        return figures


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["page", "with metrics ms", "without ms", "ratio", "target"]]
    for row in figures:
        times = [f"{row[key]:.3f}" for key in ("with_ms", "without_ms", "ratio")]
        lines.append([row["page"], *times, f"<= {MAXIMUM}"])
    return lines
