"""The ASGI worker of a replica connects WebSockets to the primary. The consumer is in project/sockets.py."""

import json
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest
from wsproto import ConnectionType, WSConnection, events

from litefs_django.forwarding.wire.envelope import seal
from litefs_django.forwarding.wire.signing import HOP, Hop, SignedParts, Signer, expiry
from tests.support.cluster import Cluster
from tests.support.endpoint import Endpoint, Headers
from tests.support.machine import SECRET
from tests.support.node import Node

pytestmark = pytest.mark.parametrize("server", ["sockets"])

HOST = "www.example.com"


class Client:
    def __init__(self, node: Endpoint, timeout: float = 30) -> None:
        self._connection = node.connect(timeout=timeout)
        self._protocol = WSConnection(ConnectionType.CLIENT)
        self._events = deque[events.Event]()

    def close(self) -> None:
        self._connection.close()

    def send(self, event: events.Event) -> None:
        self._connection.sock.sendall(self._protocol.send(event))

    def receive(self) -> Any:
        while not self._events:
            data = self._connection.sock.recv(1 << 16)
            self._protocol.receive_data(data or None)
            self._events.extend(self._protocol.events())
            assert data or self._events, "the connection is closed"
        return self._events.popleft()

    def message(self) -> Any:
        event = self.receive()
        data = event.data
        while not event.message_finished:
            event = self.receive()
            data += event.data
        return data

    def ask(self, path: str, headers: Headers = (), subprotocols: tuple[str, ...] = ()) -> Any:
        """Return the answer to the handshake."""
        pairs = [(name.encode(), value.encode("latin-1")) for name, value in headers]
        self.send(events.Request(HOST, path, extra_headers=pairs, subprotocols=list(subprotocols)))
        return self.receive()


@contextmanager
def connected(node: Node, primary: Node, path: str = "/chat/") -> Iterator[Client]:
    with closing(Client(node)) as client:
        assert isinstance(client.ask(path), events.AcceptConnection)
        assert json.loads(client.message())["node"] == primary.name
        yield client


def test_messages(shop: Cluster) -> None:
    with connected(shop.replica, shop.primary) as client:
        for text in ("save ada", "", "\xe4\u20ac" * 100_000):
            client.send(events.TextMessage(text))
            assert client.message() == text
        for data in (b"\0\xff", b"", bytes(range(256)) * 2000):
            client.send(events.BytesMessage(data))
            assert client.message() == data
    assert shop.primary.tags() == ["ada"]


def test_the_handshake_is_unchanged(shop: Cluster) -> None:
    scopes = []
    headers = [("Cookie", "a=b; c=\xe4"), ("Origin", f"https://{HOST}")]
    for node in (shop.primary, shop.replica):
        with closing(Client(node)) as client:
            answer = client.ask("/chat/a%20b/?room=%7e", headers, ("one", "two"))
            assert answer.subprotocol == "two"
            assert [value for name, value in answer.extra_headers if name == b"set-cookie"] == [b"one=1", b"two=2"]
            scopes.append(json.loads(client.message()))
        del scopes[-1]["headers"]["sec-websocket-key"]  # random
    assert scopes[0] == scopes[1]
    assert scopes[1]["headers"]["cookie"] == "a=b; c=\xe4"


def test_denials(shop: Cluster) -> None:
    with closing(Client(shop.replica)) as client:
        assert client.ask("/closed/").status_code == 403
    with closing(Client(shop.replica)) as client:
        answer = client.ask("/denied/")
        assert (answer.status_code, dict(answer.headers)[b"x-reason"]) == (401, b"login")
        assert client.receive().data == b"Log in first."
    assert [len(node.found("a consumer runs")) for node in (shop.primary, shop.replica)] == [2, 0]


def test_close_codes(shop: Cluster) -> None:
    primary = shop.primary
    with connected(shop.replica, primary) as client:
        client.send(events.TextMessage("close 4001"))
        assert client.receive() == events.CloseConnection(4001, "as asked")
    with connected(shop.replica, primary, "/leaving/") as client:
        client.send(events.CloseConnection(4002))
        primary.wait_for_line("/leaving/ is closed with 4002", timeout=30)
    codes = []
    for node in (primary, shop.replica):
        with connected(node, primary, f"/broken/{node.name}/"):
            pass
        codes.append(primary.wait_for_line(f"/broken/{node.name}/ is closed with", timeout=30).split()[-1])
    assert codes[0] == codes[1]


def test_a_promotion(shop: Cluster) -> None:
    """Each client is told to connect again, also those of the former primary."""
    old, (new, other) = shop.primary, shop.replicas
    with connected(old, old) as first, connected(new, old) as second, connected(other, old) as third:
        shop.promote(new)
        assert [client.receive().code for client in (first, second, third)] == [1012] * 3
    for node in shop.nodes:
        with connected(node, new) as client:
            client.send(events.TextMessage(f"save {node.name}"))
            client.message()
    assert new.tags() == [node.name for node in shop.nodes]


def signed(to: Node, secret: str = SECRET, method: str = "WEBSOCKET", age: float = 0.0) -> Headers:
    """Return the headers with which a replica would open /chat/."""
    signer, issued = Signer([secret]), time.time() - age
    parts = SignedParts(method=method, target="/chat/", host=HOST, headers=[])
    hop = Hop(
        source="node3",
        target=to.name,
        scheme="wss",
        client="192.0.2.7",
        digest="",
        issued=issued,
        until=expiry(issued, 0),
    )
    value = signer.sign(hop, parts)
    return [(HOP, value), *seal(signer, value, parts, is_whole=True)]


def test_signatures(shop: Cluster) -> None:
    primary = shop.primary
    used = signed(primary)
    with closing(Client(primary)) as client:
        client.ask("/chat/", used)
        scope = json.loads(client.message())
    assert (scope["client"], scope["scheme"]) == ("192.0.2.7", "wss")
    for path, headers in (
        ("/chat/", used),
        ("/chat/", [(HOP, "forged")]),
        ("/chat/", signed(primary, secret="another secret that is long enough for one")),
        ("/chat/", signed(primary, method="GET")),
        ("/chat/", signed(primary, age=60)),
        ("/chat/", signed(shop.replica)),
        ("/other/", signed(primary)),
    ):
        with closing(Client(primary)) as client:
            assert client.ask(path, headers).status_code == 403
    assert len(primary.found("a consumer runs")) == 1
