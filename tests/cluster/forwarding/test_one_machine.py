"""Generated requests through all nodes give the same answers, rows and outside calls as Django on one machine."""

import json
import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from http.cookies import SimpleCookie
from pathlib import Path
from random import Random
from subprocess import Popen
from typing import Any

import pytest

from tests.cluster.forwarding.shop import MIDDLEWARE, SERVERS, SETTINGS, Customers
from tests.support.applications import web_server
from tests.support.cluster import Cluster
from tests.support.endpoint import Endpoint, Reply
from tests.support.machine import free_ports, wait_until
from tests.support.node import Node
from tests.support.plain import select
from tests.support.project.prepare import prepared_database
from tests.support.project.shop_views import STEPS
from tests.support.service import Service
from tests.support.variants import exhaustive

pytestmark = pytest.mark.parametrize("server", SERVERS)

PLAIN = SETTINGS | {
    "ROOT_URLCONF": "tests.support.project.shop_views",
    "INSTALLED_APPS": [
        *(f"django.contrib.{name}" for name in ("auth", "contenttypes", "sessions", "messages")),
        "tests.support.project",
    ],
    "MIDDLEWARE": MIDDLEWARE,
    "DATABASE": {"ENGINE": "django.db.backends.sqlite3"},
}
# These depend on the moment, or on the connection.
OWN_HEADERS = ("date", "connection", "transfer-encoding", "x-node", "set-cookie")
# A stream runs after the middleware has saved the session, and its errors only break the connection.
NOT_IN_STREAMS = {"count_in_session", "log_in", "log_out", "missing", "crash"}
# On one machine, too, these would wait for the view's own transaction.
NOT_IN_TRANSACTIONS = {"write_in_thread"}


@contextmanager
def one_machine(server: str, node: Node, directory: Path, worker: Sequence[str] = ()) -> Iterator[Endpoint]:
    """Run the shop without litefs_django, with the server that `server` extends, and with the command `worker`."""
    machine = Endpoint()
    machine.name = "one machine"
    (machine.port,) = free_ports(1)
    (directory / "db.sqlite3").write_bytes(prepared_database())
    command = web_server("gunicorn" if server in ("gunicorn", "wsgi") else "uvicorn", f"127.0.0.1:{machine.port}")
    variables = node.environment | {"LITEFS_TEST_LITEFS": "{}", "LITEFS_TEST_SETTINGS": json.dumps(PLAIN)}

    def answers() -> bool:
        with suppress(OSError):
            return machine.fetch("GET", "/shop/empty/").status == 200
        return False

    with ExitStack() as stack:
        for each in filter(None, [command, worker]):
            process = stack.enter_context(Popen(each, env=variables, cwd=directory, start_new_session=True))
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
        wait_until(answers, "the server answers", timeout=60)
        yield machine


def generate(chance: Random, left_out: set[str]) -> dict[str, Any]:
    """Return the arguments of one request."""
    view = chance.choice(["plain", "plain", "atomic", "task", "redirect", "stream"])
    left_out = left_out | {"stream": NOT_IN_STREAMS, "atomic": NOT_IN_TRANSACTIONS}.get(view, set())
    steps = chance.choices([step for step in STEPS if step not in left_out], k=chance.randint(1, 5))
    # The client of a HEAD request does not wait for a stream.
    method = chance.choice(
        ["GET", "GET", "GET", "POST", "POST", "PUT", "DELETE", "GET" if view == "stream" else "HEAD"]
    )
    body = None if method in ("GET", "HEAD") else chance.randbytes(chance.choice([0, 1, 100, 100_000]))
    return {"steps": ",".join(steps), "view": view, "method": method, "body": body, "visitor": chance.randrange(3)}


def comparable(reply: Reply) -> object:
    """Return the response without the node's name, times and random keys."""
    headers = sorted((name.lower(), value) for name, value in reply.headers if name.lower() not in OWN_HEADERS)
    cookies = [
        (name, bool(morsel.value) if name in ("sessionid", "csrftoken") else morsel.value, morsel["max-age"])
        for line in reply.all("Set-Cookie")
        for name, morsel in SimpleCookie(line).items()
    ]
    return reply.status, headers, cookies, reply.body


@pytest.mark.parametrize(("seed", "length", "promotions"), [(0, 50, 0), exhaustive(3, 50, 2)])
def test_three_nodes_behave_like_one_machine(
    shop: Cluster, server: str, tmp_path: Path, seed: int, length: int, promotions: int
) -> None:
    chance = Random(f"{server} {seed}")
    promoted_before = chance.sample(range(length), promotions)
    # Whether variables outlast a promotion depends on the server.
    left_out = {"count_in_variable"} if promotions else set()
    with Service() as service, Service() as plain_service, one_machine(server, shop.primary, tmp_path) as machine:
        customers, plain_customers = Customers(service), Customers(plain_service)
        for number in range(length):
            if number in promoted_before:
                shop.promote(chance.choice(shop.replicas))
                assert machine.fetch("GET", "/shop/empty/").status == 200
            node, request = chance.choice(shop.nodes), generate(chance, left_out)
            found, expected = customers.send(node, **request), plain_customers.send(machine, **request)
            what = f"request {number} through {node.name}: {request['method']} {request['view']} {request['steps']}"
            assert comparable(found) == comparable(expected), what
            assert service.calls == plain_service.calls, what
    shop.wait_equal()
    rows = select(tmp_path / "db.sqlite3", "SELECT name FROM cluster_tag ORDER BY id")
    assert rows
    assert [node.tags() for node in shop.nodes] == [rows] * 3
