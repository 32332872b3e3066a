"""Planned stops of nodes under litefs_run, with a real application server and visitors."""

from __future__ import annotations

import shlex
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django._litefs.system.threads import run_in_thread
from tests.cluster.forwarding.site import SERVERS, SiteNode, environment
from tests.cluster.forwarding.test_errors import Meanwhile
from tests.cluster.forwarding.visitors import Visitors
from tests.cluster.run.applications import python
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes, static_nodes, wait_equal
from tests.machine import free_ports, wait_until

pytestmark = pytest.mark.cluster

# After SIGTERM, the command runs until the file in its argument exists.
COMMAND = """
import pathlib, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("ready", flush=True)
signal.sigwait([signal.SIGTERM])
print("got SIGTERM", flush=True)
while not pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.01)
"""


def start(nodes: Sequence[SupervisedNode], server: str, directory: Path, *options: str) -> list[SiteNode]:
    """Start the nodes with the test project, and create the tables."""
    sites = []
    for node, port in zip(nodes, free_ports(len(nodes)), strict=True):
        anything: Any = node
        sites.append(SiteNode(anything, port, server, directory))
        nodes[0].litefs["NODES"][node.name]["URL"] = sites[-1].url
    for node, site in zip(nodes, sites, strict=True):
        node.environment = environment({}, {})
        node.start(*options, application=site.command())
    migrate = partial(primary_of(nodes).run_command, "migrate", "--run-syncdb", "-v0")
    wait_until(lambda: not migrate().returncode, "the tables are created", context=nodes[0].output)
    wait_equal(nodes)
    for node, site in zip(nodes, sites, strict=True):
        node.wait_for(partial(answers, site), "the application answers")
    return sites


def answers(site: SiteNode) -> bool:
    try:
        return site.fetch("GET", "/litefs/readiness").status == 200
    except OSError:
        return False


@pytest.fixture
def entered() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.ci_variants("uvicorn")
def test_visitors_of_other_nodes_get_no_errors(
    server: str, tmp_path: Path, litefs_binary: Path, entered: ExitStack
) -> None:
    """The other nodes forward writes to the primary while it stops."""
    # On a busy machine, a short lease could expire and cause a failover.
    nodes = [entered.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary, LEASE_TTL=20)]
    sites = start(nodes, server, tmp_path)
    primary = primary_of(nodes)
    others: Any = SimpleNamespace(nodes=[site for site in sites if site.name != primary.name])
    visitors = Visitors(others, sys.maxsize)

    def wait_for_requests() -> None:
        due = visitors.seen.requests + 100
        wait_until(lambda: visitors.seen.requests > due, "more requests")

    visitors.start()
    try:
        wait_for_requests()
        assert primary.stop() == 0
        wait_for_requests()
    finally:
        visitors.cut_short()
        seen = visitors.stop()
    assert set(seen.statuses) == {200}, (seen.statuses, primary.output())
    assert not seen.missed


@pytest.mark.slow
def test_promote_between_two_commits_of_a_request(tmp_path: Path, litefs_binary: Path, entered: ExitStack) -> None:
    """The request ends before the primary changes: it could neither continue nor run again."""
    nodes = [entered.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary)]
    sites = start(nodes, "gunicorn", tmp_path)
    primary, until = primary_of(nodes), tmp_path / "until"
    site = next(site for site in sites if site.name == primary.name)
    request = Meanwhile(lambda: site.fetch("POST", f"/twice/?name=twice&until={until}", b""))
    wait_until(lambda: site.fetch("GET", "/authors/").json["names"] == ["twice"], "the first commit")
    other = next(node for node in nodes if node is not primary)
    promotion = run_in_thread(lambda: other.run_command("litefs_promote"))
    primary.wait_for_line("waiting for requests that have saved a part of their changes")
    until.touch()
    assert request.result().status == 200
    assert promotion.result(60).returncode == 0
    assert site.fetch("GET", "/authors/").json["names"] == ["twice", "twice again"]


@pytest.mark.slow
def test_health_checks_fail_before_the_server_stops(tmp_path: Path, litefs_binary: Path, entered: ExitStack) -> None:
    """The node serves all requests while its health checks fail and the `--on-primary` commands end."""
    (node,) = static_nodes(1, tmp_path, litefs_binary, DRAIN_TIME=1)
    entered.enter_context(node)
    end = tmp_path / "end"
    (site,) = start([node], "gunicorn", tmp_path, "--on-primary", shlex.join(python(COMMAND, str(end))))
    node.wait_for_line("primary-1 | ready")
    assert node.process is not None
    node.process.send_signal(signal.SIGTERM)
    began = time.monotonic()
    node.wait_for_line("primary-1 | got SIGTERM")
    for check, status in (("readiness", 503), ("primary", 503), ("liveness", 200)):
        reply = site.fetch("GET", f"/litefs/{check}")
        assert reply.status == status
        assert reply.json["reason"] == ("This node is stopping." if status == 503 else "")
    assert site.fetch("POST", "/post/", {"name": "late"}).status == 200
    end.touch()
    assert node.wait() == 0
    assert time.monotonic() - began >= 1
    node.assert_nothing_left()
