"""Forwarded requests whose primary does not answer. The rules are in tests/unit/forwarding/test_repeating.py."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.endpoint import Reply
from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.variants import exhaustive, slow, uvicorn_is_exhaustive
from tests.support.visitor import Visitor

VIEWS = {"PAGES": "all", "ROOT_URLCONF": "tests.support.project.repeat_views"}
SECOND = "second.sqlite3"

CALL = """
import django, sys
django.setup()
from tests.support.project import repeat_views
try:
    print(getattr(repeat_views, sys.argv[1])(*sys.argv[2:]))
except Exception as error:
    print(type(error).__name__)
"""


class Requests:
    """Sends requests whose step "wait" holds them on the first node that runs it, until `gate` exists."""

    def __init__(self, threads: ThreadPoolExecutor, gate: Path) -> None:
        self.threads = threads
        self.gate = gate

    def send(self, node: Node, name: str, steps: str, target: str = "POST /steps/?") -> Future[Reply]:
        method, path = target.split()
        path += f"&name={name}&steps={steps}&gate={self.gate}"
        return self.threads.submit(Visitor().fetch, node, method, path)

    def call(self, node: Node, function: str, name: str, steps: str) -> Future[str]:
        def run() -> str:
            command = [sys.executable, "-c", CALL, function, name, steps, str(self.gate)]
            with node.popen(command, stdout=subprocess.PIPE) as process:
                return str(process.communicate(timeout=100)[0]).splitlines()[-1]

        return self.threads.submit(run)


@pytest.fixture
def requests(tmp_path: Path) -> Iterator[Requests]:
    with ThreadPoolExecutor(40) as threads:
        requests = Requests(threads, tmp_path / "gate")
        yield requests
        requests.gate.touch()


def runs(cluster: Cluster, name: str) -> int:
    return sum(node.output().count(f"begins {name}\n") for node in cluster.nodes)


# By name: the target, the steps, and then the status, the runs of the view, and its rows in both databases.
CASES: dict[str, tuple[str, str, int, int, int]] = {
    # The commits of the first three count for all requests that have begun before.
    "thread": ("POST /steps/?", "thread,wait", 504, 1, 1),
    "thread-call": ("POST /steps/?", "call_in_thread,wait", 504, 1, 1),
    "stream": ("POST /stream/?", "write,wait", 504, 1, 1),
    "unsaved": ("POST /steps/?", "wait,write", 200, 2, 1),
    "saved": ("POST /steps/?", "write,wait", 502, 1, 1),
    "block": ("POST /steps/?", "atomic,wait", 502, 1, 1),
    "second": ("POST /steps/?", "second,wait", 502, 1, 1),
    "partly": ("POST /steps/?", "write,wait,second", 502, 1, 1),
    "unchanged": ("POST /steps/?", "nothing,wait,write", 200, 2, 1),
    "receiver": ("POST /steps/?at_start=receiver-start", "wait,write", 200, 2, 1),
    "cached": ("POST /steps/?", "cache,wait,write", 504, 1, 0),
    "once": ("POST /once/?", "wait,write", 504, 1, 0),
    "once-saved": ("POST /once/?", "write,wait", 502, 1, 1),
    # With such a `code`, a GET request tries the primary first, and then runs on the replica until it writes.
    "get": (f"GET /steps/?code={'a' * 16}", "write,wait", 502, 2, 1),
}


@pytest.mark.parametrize(
    ("server", "failure"),
    [("wsgi", "killed"), slow("asgi", "frozen"), exhaustive("uvicorn", "killed"), exhaustive("gunicorn", "frozen")],
)
def test_the_primary_fails(start_cluster: MakeCluster, requests: Requests, server: str, failure: str) -> None:
    """One replica sends its requests to the next primary. The other one becomes that primary."""
    options = [] if server == "uvicorn" else ["--threads=40"]
    django = {**VIEWS, "SECOND_DATABASE": True}
    cluster = start_cluster(
        server=server, server_options=options, django=django, FORWARDING_TIMEOUT=90, MAX_WAITING_REQUESTS=30
    )
    cluster.wait_voting()
    old, survivors = cluster.primary, cluster.replicas
    replies = {}
    for case, (target, steps, *_) in CASES.items():
        if case == "stream" and server in ("asgi", "uvicorn"):
            # The headers leave before the stream begins, so the sender has its answer.
            continue
        for node in survivors:
            name = f"{node.name}-{case}"
            replies[name, case] = requests.send(node, name, steps, target)
            old.wait_for_line(f"holds {name}")

    if failure == "killed":
        old.kill("all")
    else:
        for process in old.processes("all"):
            process.suspend()
    statuses = {name: reply.result().status for (name, _), reply in replies.items()}
    old.kill_remaining()

    new = cluster.wait_primary(survivors)
    rows = Counter(new.tags() + new.tags(SECOND))
    found = {name: (statuses[name], runs(cluster, name), rows[name]) for name, _ in replies}
    assert found == {name: CASES[case][2:] for name, case in replies}
    assert rows["receiver-start"] == len(survivors)
    assert sum(len(node.found("POST /steps/ is sent again")) for node in survivors) == 3 * len(survivors)
    assert len(new.found("POST /once/ does not run again")) == len(new.found("POST /once/ was saved by")) == 2
    for node in survivors:
        saved = replies[f"{node.name}-saved", "saved"].result()
        assert "<h1>Saved</h1>" in saved.text
        assert "litefs_position=" in (saved.get("Set-Cookie") or "")
        assert saved.get("Retry-After") is saved.get("Litefs-Django-Outcome") is None


@pytest.mark.slow
def test_functions(start_cluster: MakeCluster, requests: Requests) -> None:
    cluster = start_cluster(server="gunicorn", django=VIEWS, FORWARDING_TIMEOUT=90)
    cluster.wait_voting()
    old, survivors = cluster.primary, cluster.replicas
    results = [
        requests.call(survivors[0], "call", "unsaved", "wait,write"),
        requests.call(survivors[1], "call", "saved", "write,wait"),
        requests.call(survivors[0], "call_once", "once", "wait,write"),
    ]
    old.wait_for_line("holds ", 3)
    old.kill("all")
    new = cluster.wait_primary(survivors)
    assert [each.result() for each in results] == [new.name, "ResultLost", "CommitOutcomeUnknown"]
    assert new.tags() == ["saved", "unsaved"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "step"), [("uvicorn", "crash"), ("uvicorn", "freeze"), exhaustive("gunicorn", "crash")]
)
def test_a_request_kills_only_one_worker(
    start_cluster: MakeCluster, requests: Requests, server: str, step: str
) -> None:
    """uvicorn is a single process, so its node stops, and hands the role over. gunicorn starts a new worker."""
    cluster = start_cluster(server=server, django=VIEWS, FORWARDING_TIMEOUT=90)
    cluster.wait_voting()
    replica = cluster.replica
    assert requests.send(replica, "killer", step).result().status == 504
    assert runs(cluster, "killer") == 1
    assert requests.send(replica, "next", "write").result().status == 200


@uvicorn_is_exhaustive
@pytest.mark.parametrize(("steps", "status", "rows"), [("wait_in_commit,write", 502, 1), slow("wait,write", 200, 1)])
def test_litefs_dies_under_a_live_server(
    start_cluster: MakeCluster, requests: Requests, server: str, steps: str, status: int, rows: int
) -> None:
    """The primary is fixed. In the first case, its view gets CommitOutcomeUnknown."""
    primary, replica = start_cluster(2, bare=True, server=server, django=VIEWS, FORWARDING_TIMEOUT=90).nodes
    reply = requests.send(replica, "held", steps)
    primary.wait_for_line("holds held")
    primary.kill()
    requests.gate.touch()
    primary.wait_for(primary.logged, "the view has failed")
    primary.start()
    assert (reply.result().status, primary.tags()) == (status, ["held"] * rows)
