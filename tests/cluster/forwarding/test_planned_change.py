"""A promotion saves what a reload of plain gunicorn saves, with generated views, threads, streams and WebSockets."""

import json
import os
import signal
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from random import Random
from subprocess import Popen
from typing import NamedTuple

import pytest
from wsproto import events

from tests.cluster.forwarding.shop import SERVERS, SETTINGS
from tests.cluster.forwarding.test_one_machine import PLAIN
from tests.cluster.forwarding.test_websockets import Client
from tests.support.applications import web_server
from tests.support.cluster import Cluster
from tests.support.endpoint import Endpoint, NotConnected
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.machine import free_ports, wait_until
from tests.support.node import Node
from tests.support.plain import select
from tests.support.project.left_views import WAYS
from tests.support.project.prepare import prepared_database
from tests.support.variants import exhaustive

SOCKET = "socket"


class Visit(NamedTuple):
    name: str
    way: str
    method: str
    node: int
    start: float  # seconds after the beginning of the change; negative before it
    seconds: float


def generate(chance: Random, ways: Sequence[str], count: int, longest: float) -> list[Visit]:
    """Each way occurs before the change. The other visitors arrive during it."""
    visits = []
    for number in range(count):
        way = ways[number % len(ways)]
        start = -0.5 if number < len(ways) or way == SOCKET else chance.uniform(-0.5, longest)
        seconds = round(chance.uniform(longest / 2, longest), 2)
        visits.append(Visit(f"{way}{number}", way, chance.choice(["GET", "POST"]), chance.randrange(3), start, seconds))
    return visits


def play(visits: list[Visit], nodes: Sequence[Endpoint], change: Callable[[], object]) -> dict[str, object]:
    """Return what each visitor has received."""
    sockets = [visit for visit in visits if visit.way == SOCKET]
    ready = threading.Barrier(len(visits) + 1, timeout=60)

    def run(visit: Visit) -> object:
        node = nodes[visit.node % len(nodes)]
        if visit in sockets:
            with closing(Client(node, timeout=120)) as client:
                assert isinstance(client.ask(f"/online/{visit.name}"), events.AcceptConnection)
                client.message()
                ready.wait()
                while isinstance(event := client.receive(), events.Ping):
                    client.send(event.response())
                return event.code
        ready.wait()
        time.sleep(visit.start + 0.5)
        reply = node.fetch(visit.method, f"/left/{visit.way}/?name={visit.name}&seconds={visit.seconds}", timeout=120)
        return reply.status, reply.text

    with ThreadPoolExecutor(len(visits)) as threads:
        results = {visit.name: threads.submit(run, visit) for visit in visits}
        ready.wait()
        time.sleep(0.5)
        change()
    return {name: result.result() for name, result in results.items()}


@contextmanager
def plain_gunicorn(server: str, node: Node, directory: Path) -> Iterator[tuple[Endpoint, Popen[bytes]]]:
    machine = Endpoint()
    machine.name = "one machine"
    (machine.port,) = free_ports(1)
    (directory / "db.sqlite3").write_bytes(prepared_database())
    command = web_server("sockets" if server == "sockets" else "gunicorn", f"127.0.0.1:{machine.port}", threads=32)
    if server == "sockets":
        command.append("--worker-class=uvicorn_worker.UvicornWorker")
    settings = PLAIN | {"ROOT_URLCONF": "tests.support.project.left_views"}
    variables = node.environment | {"LITEFS_TEST_LITEFS": "{}", "LITEFS_TEST_SETTINGS": json.dumps(settings)}

    def answers() -> bool:
        with suppress(OSError):
            return machine.fetch("GET", "/").status == 404
        return False

    with Popen(command, env=variables, cwd=directory, start_new_session=True) as process:
        try:
            wait_until(answers, "the server answers", timeout=60)
            yield machine, process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def visits_for(server: str, seed: int, count: int, longest: float) -> list[Visit]:
    ways = [*WAYS, SOCKET] if server == "sockets" else list(WAYS)
    return generate(Random(f"{server} {seed}"), ways, count, longest)


def expected_answers(visits: list[Visit]) -> dict[str, object]:
    return {visit.name: 1012 if visit.way == SOCKET else (200, "done") for visit in visits}


@pytest.mark.parametrize(("seed", "count", "longest"), [(0, 8, 2), exhaustive(1, 18, 4), exhaustive(3, 12, 24)])
@pytest.mark.parametrize("server", [each for each in SERVERS if "uvicorn" not in getattr(each, "values", ())])
def test_a_promotion_loses_nothing(shop: Cluster, server: str, seed: int, count: int, longest: float) -> None:
    visits = visits_for(server, seed, count, longest)
    successor = shop.replica
    assert play(visits, shop.nodes, lambda: shop.promote(successor)) == expected_answers(visits)
    names = sorted(visit.name for visit in visits)
    shop.wait_for(lambda: sorted(successor.tags()) == names, "all is saved", timeout=30 + longest)


@pytest.mark.exhaustive
@pytest.mark.parametrize("server", ["gunicorn", "sockets"])
def test_a_reload_of_gunicorn_does_the_same(shop: Cluster, server: str, tmp_path: Path) -> None:
    """Under ASGI, gunicorn's worker ends itself with SIGTERM, and so may lose its threads."""
    visits = visits_for(server, seed=1, count=18, longest=4)
    with plain_gunicorn(server, shop.primary, tmp_path) as (machine, process):
        assert play(visits, [machine], lambda: process.send_signal(signal.SIGHUP)) == expected_answers(visits)
        in_threads = ("thread", "timer", "pool") if server == "sockets" else ()
        names = {visit.name for visit in visits if visit.way not in in_threads}
        query = "SELECT name FROM cluster_tag"
        wait_until(lambda: names <= set(select(tmp_path / "db.sqlite3", query)), "all is saved", timeout=34)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["wsgi", "asgi"])
def test_a_stop_answers_or_refuses_each_connection(start_cluster: MakeCluster, server: str) -> None:
    """An idle connection keeps the worker running after SIGTERM."""
    cluster = start_cluster(2, witnesses=1, server=server, django=SETTINGS, READS=[], LEASE_TTL=LONG_LEASE)
    primary = cluster.primary
    results = Counter[object]()
    has_stopped = threading.Event()

    def visit() -> None:
        while not has_stopped.is_set():
            try:
                results[primary.fetch("POST", "/left/view/?name=form&seconds=0.05", b"").status] += 1
            except NotConnected as error:
                if isinstance(error.__cause__, ConnectionRefusedError):
                    return
                results[repr(error)] += 1
            except (OSError, HTTPException) as error:
                results[repr(error)] += 1

    with ThreadPoolExecutor(8) as threads, socket.create_connection(("127.0.0.1", primary.port)):
        visitors = [threads.submit(visit) for _ in range(8)]
        try:
            cluster.wait_for(lambda: results[200], "a form is saved")
            assert primary.stop() == 0
        finally:
            has_stopped.set()
        for visitor in visitors:
            visitor.result()
    assert list(results) == [200]
