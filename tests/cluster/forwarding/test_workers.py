"""Forwarded writes with the workers of litefs_django.server."""

import hashlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.endpoint import send
from tests.support.fixtures import Serve
from tests.support.pages import add_author, assert_not_saved, authors, held, ran_on

CONFIG = """
from litefs_django.server import admission
admission.BURST = 0.0
admission.OVERLOAD_TIMEOUT = 1.0
admission._PERIOD = 0.1
from litefs_django.server import watchdog
watchdog.HUNG, watchdog._INTERVAL = 3.0, 0.1
graceful_timeout = 1
"""
# Prints a line whenever a write is parked for the first time.
REPORTS_PARKING = """
import os
from litefs_django.server.admission import Gate
parked, seen = Gate.parked, set()
def report(gate, ticket):
    if ticket not in seen:
        seen.add(ticket)
        os.write(1, b"a write is parked\\n")
    return parked(gate, ticket)
Gate.parked = report
"""


@pytest.fixture(params=["wsgi", pytest.param("asgi", marks=pytest.mark.slow)])
def site(request: pytest.FixtureRequest, cluster: Cluster, serve: Serve, tmp_path: Path) -> Cluster:
    (tmp_path / "config.py").write_text(CONFIG)
    serve(request.param, options=["--threads=2", f"--config={tmp_path}/config.py"])
    return cluster


@pytest.mark.slow
def test_an_overloaded_primary_saves_nothing(site: Cluster, tmp_path: Path) -> None:
    primary, replica, content = site.primary, site.replica, bytes(range(256)) * 20000
    with held(replica, "POST", "/delayed/write/", on=primary), closing(primary.connect()) as other:
        send(other, "POST", "/delayed/write/?name=other&until=/missing", None, ())
        primary.wait_for_line("ran other")
        assert_not_saved(replica.fetch("POST", f"/delayed/write/?name=refused&until={tmp_path}"))
        form = b'--x\r\nContent-Disposition: form-data; name="name"\r\n\r\nupload\r\n'
        form += b'--x\r\nContent-Disposition: form-data; name="file"; filename="f"\r\n\r\n%s\r\n--x--\r\n' % content
        reply = replica.fetch("POST", "/upload/", form, [("Content-Type", "multipart/form-data; boundary=x")])
        assert (ran_on(reply), reply.json["digest"]) == (primary.name, hashlib.sha256(content).hexdigest())
    assert authors(primary) == ["held", "other", "upload"]


@pytest.mark.slow
def test_a_view_that_hangs_in_a_transaction_is_ended(site: Cluster) -> None:
    with closing(site.primary.connect()) as connection:
        send(connection, "POST", "/delayed/transaction/?name=hangs&until=/missing", None, ())
        site.primary.wait_for_line("Replacing the worker, because a request that hangs blocks all writes")
        site.wait_for(lambda: add_author(site.replica, "later").status == 200, "a write is saved")


@pytest.mark.parametrize("worker", ["wsgi", pytest.param("asgi", marks=pytest.mark.slow)])
def test_more_writes_wait_than_the_worker_has_slots(
    cluster: Cluster, serve: Serve, tmp_path: Path, worker: str
) -> None:
    replica = cluster.replica
    names = [f"name{number:02}" for number in range(40)]
    (tmp_path / "config.py").write_text(REPORTS_PARKING)
    serve(worker, replica, options=["--threads=2", f"--config={tmp_path}/config.py"], FORWARDING_TIMEOUT=60)
    with ThreadPoolExecutor(len(names)) as threads:
        replies = [threads.submit(add_author, replica, name) for name in names]
        replica.wait_for(lambda: len(replica.found("a write is parked")) == len(names), "all writes wait")
        assert authors(replica) == []
        serve(worker, cluster.primary)
    assert {ran_on(reply.result()) for reply in replies} == {cluster.primary.name}
    assert authors(cluster.primary) == names
