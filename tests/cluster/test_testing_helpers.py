"""Real nodes give the results that `litefs_django.testing` gives in tests/unit/test_testing.py."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from django.dispatch import Signal

from litefs_django import signals
from litefs_django.testing import send_signal
from tests.support.applications import python
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.project import helper_views

pytestmark = pytest.mark.slow

NAMES = ("became_primary", "became_replica", "primary_changed", "health_changed")
RECEIVERS = f"""
from litefs_django import signals
for name in {NAMES}:
    def receiver(name=name, **arguments):
        print("SIGNAL", name, sorted((key, type(value).__name__) for key, value in arguments.items()), flush=True)
    getattr(signals, name).connect(receiver, weak=False)
"""
COMMIT = """
import django, json, sys
django.setup()
from tests.support.project.helper_views import commit
print(flush=True)
input()
print(json.dumps(commit(sys.argv[1], is_atomic=sys.argv[1] == "atomic")))
"""


def simulated_arguments(signal: Signal) -> str:
    found: list[tuple[str, str]] = []

    def receiver(**arguments: Any) -> None:
        found.extend(sorted((key, type(value).__name__) for key, value in arguments.items()))

    signal.connect(receiver)
    send_signal(signal)
    signal.disconnect(receiver)
    return str(found)


def test_real_nodes(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (tmp_path / "receivers.py").write_text(RECEIVERS)
    django = {"ROOT_URLCONF": helper_views.__name__, "MORE_APPS": ["receivers"]}
    cluster = make_cluster(
        2, server="gunicorn", django=django, READS=helper_views.READS, WRITES=helper_views.WRITES, LEASE_TTL=LONG_LEASE
    )
    for node in cluster.nodes:
        node.environment["PYTHONPATH"] += f":{tmp_path}"
    cluster.start()
    primary, replica = cluster.primary, cluster.replica

    found = {}
    for number, case in enumerate(helper_views.EXPECTED):
        method, path = case.split()
        text = replica.fetch(method, f"{path}?name=case{number}", b"body" if method == "POST" else b"").text
        found[case] = number, text
        cluster.wait_equal()  # a replica that is behind forwards each request
    for node in (primary, replica):
        node.fetch("GET", "/plain/read/?name=last")
        node.wait_for_line("RUN last")
    tags = primary.tags()
    for case, (number, text) in found.items():
        roles = [line.split()[-2] for node in (replica, primary) for line in node.found(f"RUN case{number} ")]
        assert (roles, text, tags.count(f"case{number}")) == helper_views.EXPECTED[case], case

    for name in NAMES:
        line = (primary if name == "became_primary" else replica).wait_for_line(f"SIGNAL {name} ")
        assert line.endswith(simulated_arguments(getattr(signals, name)))


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["atomic", pytest.param("autocommit", marks=pytest.mark.exhaustive)])
def test_a_real_unknown_commit(start_cluster: MakeCluster, kind: str) -> None:
    cluster = start_cluster(2, SYNCHRONOUS_MODE="strict")
    primary, replica = cluster.primary, cluster.replica
    with primary.popen(python(COMMIT, kind), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        writer.stdout.readline()
        with replica.paused("all"):
            output, _ = writer.communicate("\n", timeout=60)
    assert json.loads(output) == helper_views.UNKNOWN
