"""After any fault the response matches the data, and the next request in the same thread succeeds."""

import json
import subprocess
import sys

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.variants import exhaustive


@pytest.mark.slow
@pytest.mark.parametrize("atomic_requests", [False, exhaustive(True)])
def test_fault_at_each_moment(start_cluster: MakeCluster, atomic_requests: bool) -> None:
    module = "tests.mount.forwarding.interrupted"
    django = {"PAGES": "visits", "ROOT_URLCONF": module, "DATABASE": {"ATOMIC_REQUESTS": atomic_requests}}
    node = start_cluster(1, bare=True, tables=True, django=django, FORWARDING_TIMEOUT=1).primary
    done = subprocess.run([sys.executable, "-m", module], env=node.variables(), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-5000:]
    mistakes, statuses = json.loads(done.stdout.splitlines()[-1])
    assert mistakes == []
    assert statuses["200"] > 100
