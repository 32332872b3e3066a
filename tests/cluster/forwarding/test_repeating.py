"""Forwarded requests whose primary fails. Outside of READS, a view starts at most once."""

import time
from collections import Counter

import pytest

from litefs_django.forwarding import error_pages
from litefs_django.forwarding.attempt import JUST_ANSWERED
from tests.cluster.forwarding.steps import VIEWS, Requests
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster, Serve
from tests.support.variants import exhaustive, slow, uvicorn_is_exhaustive

# By name: the target, the steps, and then the status, the calls of the service, and the rows.
Cases = dict[str, tuple[str, str, int, int, int]]
BEGUN: Cases = {
    "unsaved": ("POST /steps/", "charge,wait,write", 504, 1, 0),
    "saved": ("POST /steps/", "charge,write,wait", 504, 1, 1),
    "thread": ("POST /steps/", "charge,thread,wait", 504, 1, 1),
    "stream": ("POST /stream/", "charge,write,wait", 504, 1, 1),
    "once": ("GET /once/", "charge,wait,write", 504, 1, 0),
    "writes": ("GET /writes/", "charge,wait,write", 504, 1, 0),
    "inner": ("GET /steps/", "charge_once,wait,write", 504, 1, 0),
    "page": ("GET /steps/", "charge,wait,write", 504, 1, 0),
}
# These are sent to the primary that has just failed.
LATER: Cases = {
    "later-form": ("POST /steps/", "charge,write", 200, 1, 1),
    "later-writes": ("GET /writes/", "charge,write", 200, 1, 1),
    "later-page": ("GET /steps/", "charge,write", 200, 1, 1),
}


@pytest.mark.parametrize(
    ("server", "failure"),
    [("wsgi", "killed"), slow("asgi", "frozen"), exhaustive("uvicorn", "killed"), exhaustive("gunicorn", "frozen")],
)
def test_the_primary_fails(start_cluster: MakeCluster, requests: Requests, server: str, failure: str) -> None:
    """One replica sends its requests to the next primary. The other one becomes that primary."""
    options = [] if server == "uvicorn" else ["--threads=40"]
    cluster = start_cluster(server=server, server_options=options, django=VIEWS, READS=[], FORWARDING_TIMEOUT=90)
    cluster.wait_voting()
    old, survivors = cluster.primary, cluster.replicas
    calls = [
        requests.call(survivors[0], "call-unsaved", "charge,wait,write"),
        requests.call(survivors[1], "call-saved", "charge,write,wait"),
    ]
    replies = {}
    for case, (target, steps, *_) in BEGUN.items():
        if case == "stream" and server in ("asgi", "uvicorn"):
            # The headers leave before the stream begins, so the sender has its answer.
            continue
        for node in survivors:
            name = f"{node.name}-{case}"
            replies[name, case] = requests.send(node, name, steps, target)
            old.wait_for_line(f"holds {name}")
    old.wait_for_line("holds call-", 2)

    if failure == "killed":
        old.kill("all")
    else:
        for process in old.processes("all"):
            process.suspend()
    time.sleep(JUST_ANSWERED)
    for case, (target, steps, *_) in LATER.items():
        for node in survivors:
            name = f"{node.name}-{case}"
            replies[name, case] = requests.send(node, name, steps, target)
    statuses = {name: reply.result().status for (name, _), reply in replies.items()}
    assert [call.result() for call in calls] == ["CommitOutcomeUnknown"] * 2
    old.kill_remaining()

    rows = Counter(cluster.wait_primary(survivors).tags())
    found = {name: (statuses[name], requests.charges(name), rows[name]) for name, _ in replies}
    assert found == {name: (BEGUN | LATER)[case][2:] for name, case in replies}
    assert [(requests.charges(name), rows[name]) for name in ("call-unsaved", "call-saved")] == [(1, 0), (1, 1)]
    for reply in (each.result() for each in replies.values()):
        assert reply.get("Retry-After") is reply.get("Litefs-Django-Outcome") is reply.get("Set-Cookie") is None
        assert reply.status == 200 or error_pages.UNKNOWN.message in reply.text


@pytest.mark.parametrize(("reads", "starts"), [([], 1), (["/steps/"], 2)])
def test_only_a_page_in_reads_is_sent_once_more(
    cluster: Cluster, serve: Serve, requests: Requests, reads: list[str], starts: int
) -> None:
    """Each start on the primary kills the worker, and gunicorn starts a new one. The page follows another at once."""
    serve("gunicorn", django=VIEWS, READS=reads)
    assert cluster.replica.fetch("POST", "/who/", b"").status == 200
    steps = "write_nothing,charge,crash"
    reply = requests.send(cluster.replica, "page", steps, "GET /steps/").result()
    assert (reply.status, reply.get("Retry-After"), requests.charges("page")) == (504, None, starts)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "step"), [("uvicorn", "crash"), exhaustive("uvicorn", "freeze"), exhaustive("gunicorn", "crash")]
)
def test_a_request_kills_only_one_worker(
    start_cluster: MakeCluster, requests: Requests, server: str, step: str
) -> None:
    """uvicorn is a single process, so its node stops, and hands the role over. gunicorn starts a new worker."""
    cluster = start_cluster(server=server, django=VIEWS, READS=[], FORWARDING_TIMEOUT=90)
    cluster.wait_voting()
    replica = cluster.replica
    assert requests.send(replica, "killer", f"charge,{step}").result().status == 504
    assert requests.send(replica, "next", "write").result().status == 200
    assert requests.charges("killer") == 1


@uvicorn_is_exhaustive
def test_litefs_dies_under_a_live_server(start_cluster: MakeCluster, requests: Requests, server: str) -> None:
    """The primary is fixed. The first view gets CommitOutcomeUnknown, and none starts again."""
    primary, replica = start_cluster(2, bare=True, server=server, django=VIEWS, READS=[], FORWARDING_TIMEOUT=90).nodes
    cases: Cases = {
        "unknown": ("POST /steps/", "charge,wait_in_commit,write", 504, 1, 1),
        "form": ("POST /steps/", "charge,wait,write", 500, 1, 0),
        "page": ("GET /steps/", "charge,wait,write", 500, 1, 0),
    }
    replies = {name: requests.send(replica, name, steps, target) for name, (target, steps, *_) in cases.items()}
    primary.wait_for_line("holds ", len(cases))
    primary.kill()
    requests.gate.touch()
    for name in ("form", "page"):
        assert "<h1>Not saved</h1>" in replies[name].result().text
    primary.start()
    statuses = {name: reply.result().status for name, reply in replies.items()}
    found = {name: (statuses[name], requests.charges(name), primary.tags().count(name)) for name in cases}
    assert found == {name: case[2:] for name, case in cases.items()}
    assert [reply.result().get("Retry-After") for reply in replies.values()] == [None] * len(cases)
