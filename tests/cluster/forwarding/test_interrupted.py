"""After any fault the response matches the data, and the next request in the same thread succeeds."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.forwarding.site import ROOT, Site
from tests.cluster.nodes import StaticCluster

pytestmark = pytest.mark.cluster


@pytest.mark.slow
@pytest.mark.parametrize("atomic_requests", [False, True])
@pytest.mark.ci_variants("True")
def test_fault_at_each_moment(tmp_path: Path, litefs_binary: Path, atomic_requests: bool) -> None:
    with StaticCluster(1, tmp_path, litefs_binary) as cluster:
        site = Site(cluster, "gunicorn", tmp_path)
        settings = {"ROOT_URLCONF": "tests.cluster.forwarding.interrupted", "ATOMIC_REQUESTS": atomic_requests}
        site.configure(settings, FORWARDING_TIMEOUT=1)
        site.prepare()
        done = subprocess.run(
            [sys.executable, "-m", "tests.cluster.forwarding.interrupted"],
            cwd=ROOT,
            env=site.primary.environment(),
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stderr[-5000:]
    mistakes, statuses = json.loads(done.stdout.splitlines()[-1])
    assert mistakes == []
    assert statuses["200"] > 100
