"""Attacks on forwarding, with real servers."""

import hashlib
import socket
import time
from collections.abc import Iterator

import pytest

from litefs_django.forwarding.original_request import Note
from litefs_django.forwarding.wire.envelope import seal
from litefs_django.forwarding.wire.headers import request_headers
from litefs_django.forwarding.wire.signing import HOP, REFUSAL, Hop, SignedParts, Signer, expiry
from tests.support.cluster import Cluster
from tests.support.endpoint import Headers, Reply
from tests.support.fixtures import Serve
from tests.support.machine import SECRET
from tests.support.node import Node
from tests.support.pages import add_author, authors
from tests.support.variants import uvicorn_is_exhaustive, uvicorn_is_slow

FORM = ("Content-Type", "application/x-www-form-urlencoded")
BODY = b"name=ada"


def hop(
    node: Node,
    *,
    to: Node | None = None,
    secret: str = SECRET,
    age: float = 0,
    target: str = "/post/",
    scheme: str = "http",
    client: str = "198.51.100.7",
    body: bytes = BODY,
) -> str:
    """Return the value of HOP that another node would send to `node`, with the header FORM and this body."""
    issued = time.time() - age
    signed = Hop(
        source="node3",
        target=(to or node).name,
        scheme=scheme,
        client=client,
        digest=hashlib.sha256(body).hexdigest(),
        issued=issued,
        until=expiry(issued, len(body)),
    )
    return Signer([secret]).sign(signed, parts_of(node, target, (FORM,)))


def parts_of(node: Node, target: str, headers: Headers) -> SignedParts:
    host = dict(headers).get("Host", f"127.0.0.1:{node.port}")
    variables = {"SERVER_NAME": "127.0.0.1", "SERVER_PORT": str(node.port), "SCRIPT_NAME": "", "PATH": target}
    variables["litefs_django.notes"] = str(Note.IS_WRITE.value)
    signed = request_headers(list(headers))
    return SignedParts(method="POST", target=target, host=host, headers=signed, variables=variables)


def send(
    node: Node, value: str, target: str = "/post/", body: bytes = BODY, method: str = "POST", headers: Headers = (FORM,)
) -> Reply:
    """Send a request with a valid envelope, so that only the signature decides."""
    envelope = seal(Signer([SECRET]), value, parts_of(node, target, headers))
    return node.fetch(method, target, body, [*headers, (HOP, value), *envelope])


def assert_refused(node: Node, value: str, status: int) -> None:
    """Check that the response tells the sender that nothing was saved, so that it can retry."""
    reply = send(node, value)
    assert reply.status == status
    assert Signer([SECRET]).is_refusal(reply.get(REFUSAL) or "", value)


def assert_not_repeated(node: Node, value: str) -> None:
    """Check that the response is no refusal: the sender may still be waiting."""
    reply = send(node, value)
    assert (reply.status, reply.get(REFUSAL), reply.get("Retry-After")) == (504, None, None)


@pytest.fixture
def other_host() -> Iterator[str]:
    """An address that is not in ALLOWED_HOSTS. No node may connect to it."""
    with socket.create_server(("127.0.0.2", 0)) as listener:
        yield f"127.0.0.2:{listener.getsockname()[1]}"
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_valid_signature(site: Cluster) -> None:
    """It is accepted once. Without this, the tests below could pass for the wrong reason."""
    value = hop(site.primary)
    assert send(site.primary, value).status == 200
    assert_not_repeated(site.primary, value)
    assert authors(site.primary) == ["ada"]


def test_request_without_an_envelope(site: Cluster) -> None:
    assert site.primary.fetch("POST", "/post/", BODY, [FORM, (HOP, hop(site.primary))]).status == 403
    site.primary.wait_for_line("the header Litefs-Django-Envelope is missing")
    assert authors(site.primary) == []


@uvicorn_is_slow
def test_replayed_request(cluster: Cluster, serve: Serve, server: str) -> None:
    """Another process of the server rejects it, too."""
    serve(server, cluster.primary)
    value = hop(cluster.primary)
    assert send(cluster.primary, value).status == 200
    serve(server, cluster.primary)
    assert_not_repeated(cluster.primary, value)
    assert authors(cluster.primary) == ["ada"]


def test_altered_body_and_headers(site: Cluster) -> None:
    for body in (b"name=forged", BODY + b" ", b"", bytes(3_000_000)):
        assert send(site.primary, hop(site.primary), body=body).status == 403
    for headers in ([], [FORM, ("Cookie", "a=b")], [("Content-Type", "text/plain")]):
        assert send(site.primary, hop(site.primary), headers=headers).status == 403
    assert authors(site.primary) == []


def test_run_path_is_not_writable(site: Cluster) -> None:
    """The primary cannot record the request, so it refuses it, and the sender tries again."""
    assert add_author(site.replica, "recorded").status == 200
    records = site.primary.run_path / "forwarded"
    moved = records.rename(records.with_name("moved"))
    records.touch()
    assert_refused(site.primary, hop(site.primary), 503)
    records.unlink()
    moved.rename(records)
    assert site.primary.found("cannot write to RUN_PATH")
    assert authors(site.primary) == ["recorded"]


def test_forged_and_altered_signatures(site: Cluster) -> None:
    for node in (site.primary, site.replica):
        good = hop(node)
        for value in (
            hop(node, secret="another secret that is long enough for one"),
            hop(node, age=-60),
            good[:-1],
            good[:50],
            f"x{good}",
            f"{good},{good}",
            good.partition(".")[0] + ".",
            "." + good.partition(".")[2],
            "x" * 5000,
            "null",
            "",
        ):
            assert send(node, value).status == 403, value
        # For another path, query or method.
        assert send(node, good, target="/post/?x=1").status == 403
        assert send(node, hop(node, target="/who/")).status == 403
        assert send(node, good, method="PUT").status == 403
        assert send(node, good, headers=[FORM, ("Host", "www.example.com")]).status == 403
    assert authors(site.primary) == []


def test_expired_signature(site: Cluster) -> None:
    """The sender can retry with a new one, because this node may have been paused."""
    for node in (site.primary, site.replica):
        assert_refused(node, value := hop(node, age=12), 403)
        assert_not_repeated(node, value)
        # The warning is not repeated if an earlier test has caused it.
        assert b"A request from another node has arrived over 10 s late" in node.log.read_bytes()
    assert authors(site.primary) == []


def test_clocks_that_differ_by_an_hour(site: Cluster) -> None:
    reply = send(site.primary, hop(site.primary, age=3600))
    assert reply.status == 503
    assert reply.get(REFUSAL) is None  # it may be a replayed request that was processed an hour ago
    assert authors(site.primary) == []


def test_signature_for_another_node(site: Cluster) -> None:
    """A wrong URL in NODES, or a replay attack."""
    for node in site.nodes:
        for other in site.nodes:
            if other is not node:
                assert send(node, hop(node, to=other)).status == 508
    assert authors(site.primary) == []
    assert any("Rejected a request that node" in line for line in site.primary.logged())


def test_replica_refuses_forwarded_request(site: Cluster) -> None:
    """The replica does not forward the request again."""
    assert_refused(site.replica, hop(site.replica), 503)
    assert authors(site.primary) == []


@uvicorn_is_exhaustive
@pytest.mark.slow
def test_loop(cluster: Cluster, serve: Serve, server: str) -> None:
    primary, (first, second) = cluster.primary, cluster.replicas
    serve(server, *cluster.nodes, urls={primary: second.url, second: primary.url})
    assert add_author(first, "never").status == 508
    assert authors(primary) == []


@pytest.mark.parametrize("name", ["Litefs-Django-Hop", "Litefs-Django-Refusal", "Litefs-Django-Else"])
def test_our_headers_from_client(site: Cluster, name: str) -> None:
    """The view never sees them, and they are never forwarded, whatever their spelling."""
    for spelled in (name, name.upper(), name.replace("-", "_"), name.replace("-D", "_d"), f"{name} "):
        for node in (site.primary, site.replica):
            head = f"Host: 127.0.0.1\r\nContent-Length: 0\r\nConnection: close\r\n{spelled}: x\r\n\r\n"
            received = node.raw(b"POST /who/ HTTP/1.1\r\n" + head.encode())
            status = int(received.split(b" ", 2)[1])
            assert status in (200, 400, 403), received
            if spelled == "Litefs-Django-Hop":
                assert status == 403
            if status == 200:
                assert b'"ours": []' in received
                assert b"itefs" not in received.partition(b"\r\n\r\n")[2].replace(b'"ours"', b"").lower()


def test_restored_client_address(site: Cluster) -> None:
    """The primary takes the client's address and scheme from the signature."""
    signed = hop(site.primary, target="/who/", scheme="https", client="2001:db8::7", body=b"")
    there = send(site.primary, signed, "/who/", b"").json
    assert (there["client"], there["secure"], there["url"][:8]) == ("2001:db8::7", True, "https://")
    assert there["ours"] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "head",
    [
        # Content-Length and Transfer-Encoding at once, twice, or in odd spellings.
        b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
        b"Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
        b"Content-Length: 5\r\nContent-Length: 6\r\n",
        b"Content-Length: 5, 6\r\n",
        b"Content-Length: +5\r\n",
        b"Content-Length: 5_0\r\n",
        b"Transfer-Encoding: xchunked\r\n",
        b"Transfer-Encoding: chunked, identity\r\n",
        b"Transfer-Encoding : chunked\r\n",
        b"Transfer-Encoding:\x0bchunked\r\nContent-Length: 5\r\n",
        # obs-fold, bare CR and LF, NUL.
        b"X-One: a\r\n b\r\nContent-Length: 5\r\n",
        b"X-One: a\nX-Two: b\r\nContent-Length: 5\r\n",
        b"X-One: a\rX-Two: b\r\nContent-Length: 5\r\n",
        b"X-One: a\0b\r\nContent-Length: 5\r\n",
        b"Host: evil.example\r\nContent-Length: 5\r\n",
    ],
)
def test_request_smuggling(site: Cluster, head: bytes) -> None:
    """No server processes the request that is hidden in the body."""
    hidden = b"0\r\n\r\nPOST /post/ HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/x-www-form-urlencoded\r\n"
    hidden += b"Content-Length: 13\r\n\r\nname=smuggled"
    request = b"POST /who/ HTTP/1.1\r\nHost: 127.0.0.1\r\n" + head + b"Connection: close\r\n\r\n"
    received = site.replica.raw(request + hidden, timeout=10)
    assert received.count(b"HTTP/1.1 ") <= 1, received
    assert authors(site.primary) == []
    # Connections to the primary still work.
    for _ in range(3):
        assert site.replica.fetch("POST", "/who/", b"x").json["length"] == 1


@pytest.mark.parametrize("host", ["{}", "127.0.0.1, {}", "127.0.0.1:80@{}", "{}/127.0.0.1"])
def test_invalid_host(site: Cluster, host: str, other_host: str) -> None:
    """Replicas apply ALLOWED_HOSTS like the primary, and never connect to the given host."""
    for node in (site.primary, site.replica):
        assert node.fetch("POST", "/who/", b"", [("Host", host.format(other_host))]).status == 400


def test_proxy_headers(site: Cluster) -> None:
    """They are forwarded, and have no effect unless the project enables them."""
    headers = [
        ("X-Forwarded-Host", "evil.example"),
        ("X-Forwarded-Server", "evil.example"),
        ("X-Forwarded-For", "203.0.113.66"),
        ("Forwarded", "for=203.0.113.66;host=evil.example;proto=https"),
        ("X-Forwarded-Prefix", "/evil"),
        ("Connection", "close, X-Forwarded-For, Cookie, X-Client-Verified"),
        ("Cookie", "a=b"),
        ("X-Client-Verified", "NONE"),
    ]
    here, there = (node.fetch("POST", "/who/", b"", headers).json for node in (site.primary, site.replica))
    assert there["headers"]["X-Forwarded-For"] == "203.0.113.66"
    assert there["headers"]["Cookie"] == "a=b"
    assert there["headers"]["X-Client-Verified"] == "NONE"
    assert there["url"] == f"{site.replica.url}/who/"
    assert (here["secure"], here["client"]) == (there["secure"], there["client"])


@pytest.mark.parametrize("target", ["http://{}/who/", "{}", "*", "who/"])
def test_unusual_request_targets(site: Cluster, target: str, other_host: str) -> None:
    """They are rejected, or forwarded to a node, but never to another host."""
    assert site.replica.fetch("POST", target.format(other_host), b"", [("Host", "127.0.0.1")]).status in (200, 400, 404)
    assert site.replica.fetch("GET", "/ping/").status == 200


def test_secrets_are_not_logged(site: Cluster) -> None:
    value = hop(site.primary, age=60)
    assert send(site.primary, value, target="/post/?token=private").status == 403
    for node in site.nodes:
        assert SECRET not in node.output()
        assert value.partition(".")[2] not in node.output()
        assert "private" not in node.output()
