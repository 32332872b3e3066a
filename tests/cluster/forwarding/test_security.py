"""Attacks on forwarding, with real servers."""

from __future__ import annotations

import base64
import hashlib
import time

import pytest

from litefs_django.forwarding.headers import request_headers
from litefs_django.forwarding.signing import HOP, REFUSAL, Hop, SignedParts, Signer, expiry
from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.site import SECRET, Browser, Headers, Site, SiteNode
from tests.cluster.forwarding.test_late import names
from tests.verdicts import check_duration

pytestmark = pytest.mark.cluster

FORM = ("Content-Type", "application/x-www-form-urlencoded")


def hop(
    node: SiteNode,
    *,
    to: SiteNode | None = None,
    secret: str = SECRET,
    age: float = 0,
    target: str = "/post/",
    scheme: str = "http",
    client: str = "198.51.100.7",
    body: bytes = b"name=never",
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
    headers = request_headers([FORM])
    parts = SignedParts(method="POST", target=target, host=f"127.0.0.1:{node.port}", headers=headers)
    return Signer([secret]).sign(signed, parts)


def send(
    node: SiteNode,
    value: str,
    *,
    target: str = "/post/",
    body: bytes = b"name=never",
    method: str = "POST",
    headers: Headers = (FORM,),
) -> int:
    return node.fetch(method, target, body, [*headers, (HOP, value)]).status


def test_valid_signature(site: Site) -> None:
    """Without this, the tests below could pass for the wrong reason."""
    body = b"name=taken+by+" + site.primary.server.encode()
    assert send(site.primary, hop(site.primary, body=body), body=body) == 200
    assert names(site).count(f"taken by {site.primary.server}") == 1


def test_replayed_request(site: Site) -> None:
    """The node accepts it only once, even if another process of the server receives it."""
    body = b"name=once+by+" + site.primary.server.encode()
    value = hop(site.primary, body=body)
    replies = [site.primary.fetch("POST", "/post/", body, [FORM, (HOP, value)]) for _ in range(8)]
    assert [reply.status for reply in replies] == [200, *[504] * 7]
    # A refusal would tell the sender that nothing was saved.
    assert not any(reply.get(REFUSAL) or reply.get("Retry-After") for reply in replies)
    assert names(site).count(f"once by {site.primary.server}") == 1


def test_replayed_request_after_its_signature_has_expired(site: Site) -> None:
    """The sender may still be waiting. A refusal would tell it that nothing was saved."""
    value = hop(site.primary, age=12)
    first, second = (site.primary.fetch("POST", "/post/", b"name=never", [FORM, (HOP, value)]) for _ in range(2))
    assert (first.status, second.status) == (403, 504)
    assert second.get(REFUSAL) is None


def test_altered_body_and_headers(site: Site) -> None:
    for body in (b"name=forged", b"name=never ", b"", bytes(3_000_000)):
        assert send(site.primary, hop(site.primary), body=body) == 403
    for headers in ([], [FORM, ("Cookie", "a=b")], [("Content-Type", "text/plain")]):
        assert send(site.primary, hop(site.primary), headers=headers) == 403
    assert not {"never", "forged"} & set(names(site))


def test_run_path_is_not_writable(site: Site) -> None:
    """The primary cannot record the request, so it refuses it, and the sender tries again."""
    body = f"name=recorded+by+{site.primary.server}".encode()
    assert send(site.primary, hop(site.primary, body=body), body=body) == 200
    records = site.primary.litefs_node.run_path / "forwarded"
    moved = records.rename(records.with_name("moved"))
    records.touch()
    try:
        value = hop(site.primary)
        reply = site.primary.fetch("POST", "/post/", b"name=never", [FORM, (HOP, value)])
    finally:
        records.unlink()
        moved.rename(records)
    assert reply.status == 503
    assert Signer([SECRET]).is_refusal(reply.get(REFUSAL) or "", value)
    assert "cannot write to RUN_PATH" in site.primary.output()
    assert "never" not in names(site)


def test_forged_and_altered_signatures(site: Site) -> None:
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
            assert send(node, value) == 403, value
        # For another path, query or method.
        assert send(node, good, target="/post/?x=1") == 403
        assert send(node, hop(node, target="/who/")) == 403
        assert send(node, good, method="PUT") == 403
        other_host = [FORM, (HOP, good), ("Host", "www.example.com")]
        assert node.fetch("POST", "/post/", b"name=never", other_host).status == 403
    assert "never" not in names(site)


def test_expired_signature(site: Site) -> None:
    """The response tells the sender that it can retry, because this node may have been paused."""
    for node in (site.primary, site.replica):
        value = hop(node, age=12)
        reply = node.fetch("POST", "/post/", b"name=never", [FORM, (HOP, value)])
        assert reply.status == 403
        assert Signer([SECRET]).is_refusal(reply.get(REFUSAL) or "", value)
        assert "Rejected a request from another node: the signature has expired" in node.output()
    assert "never" not in names(site)


def test_clocks_that_differ_by_an_hour(site: Site) -> None:
    value = hop(site.primary, age=3600)
    reply = site.primary.fetch("POST", "/post/", b"name=never", [FORM, (HOP, value)])
    assert reply.status == 503
    assert reply.get(REFUSAL) is None  # it may be a replayed request that was processed an hour ago
    assert "never" not in names(site)


def test_signature_for_another_node(site: Site) -> None:
    """A wrong URL in NODES, or a replay attack."""
    for node in site.nodes:
        for other in site.nodes:
            if other is not node:
                assert send(node, hop(node, to=other)) == 508
    assert "never" not in names(site)
    assert any("Rejected a request that node" in line for line in site.primary.logged())


def test_replica_refuses_forwarded_request(site: Site) -> None:
    """The replica does not forward the request again."""
    reply = site.replica.fetch("POST", "/post/", b"name=never", [FORM, (HOP, value := hop(site.replica))])
    assert reply.status == 503
    assert Signer([SECRET]).is_refusal(reply.get(REFUSAL) or "", value)
    assert "never" not in names(site)


@pytest.mark.slow
def test_loop(start_site: StartSite, server: str) -> None:
    site = start_site(server)
    first, second = site.replicas
    # The URL of the primary points to the second replica.
    first.litefs["NODES"]["node1"]["URL"] = second.url
    first.litefs["NODES"]["node2"]["URL"] = first.url
    first.litefs["NODES"]["node3"]["URL"] = f"http://127.0.0.1:{site.primary.port}"
    first.stop()
    site.start()
    assert first.fetch("POST", "/post/", {"name": "never"}).status == 508
    assert names(site) == []


@pytest.mark.parametrize("name", ["Litefs-Django-Hop", "Litefs-Django-Refusal", "Litefs-Django-Else"])
def test_our_headers_from_client(site: Site, name: str) -> None:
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


def test_restored_client_address(site: Site) -> None:
    """The primary takes the client's address and scheme from the signature."""
    signed = hop(site.primary, target="/who/", scheme="https", client="2001:db8::7", body=b"")
    there = site.primary.fetch("POST", "/who/", b"", [FORM, (HOP, signed)]).json
    assert (there["client"], there["secure"], there["url"][:8]) == ("2001:db8::7", True, "https://")
    assert there["ours"] == []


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
def test_request_smuggling(site: Site, head: bytes) -> None:
    """No server processes the request that is hidden in the body."""
    hidden = b"0\r\n\r\nPOST /post/ HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/x-www-form-urlencoded\r\n"
    hidden += b"Content-Length: 13\r\n\r\nname=smuggled"
    request = b"POST /who/ HTTP/1.1\r\nHost: 127.0.0.1\r\n" + head + b"Connection: close\r\n\r\n"
    received = site.replica.raw(request + hidden, timeout=10)
    assert received.count(b"HTTP/1.1 ") <= 1, received
    assert b"smuggled" not in b" ".join(name.encode() for name in names(site))
    # Connections to the primary still work.
    for _ in range(3):
        assert site.replica.fetch("POST", "/who/", b"x").json["length"] == 1


@pytest.mark.parametrize(
    "host", ["evil.example", "127.0.0.1, evil.example", "127.0.0.1:80@evil.example", "evil.example/127.0.0.1"]
)
def test_invalid_host(site: Site, host: str) -> None:
    """Replicas apply ALLOWED_HOSTS like the primary, and never connect to the given host."""
    for node in (site.primary, site.replica):
        assert node.fetch("POST", "/who/", b"", [("Host", host)]).status == 400


def test_proxy_headers(site: Site) -> None:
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


@pytest.mark.parametrize("target", ["http://evil.example/who/", "evil.example:80", "*", "who/"])
def test_unusual_request_targets(site: Site, target: str) -> None:
    """They are rejected, or forwarded to a node, but never to another host."""
    request = f"POST {target} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    received = site.replica.raw(request.encode())
    assert int(received.split(b" ", 2)[1]) in (200, 400, 404), received
    assert site.replica.fetch("GET", "/ping/").status == 200


def test_tampered_cookies(site: Site) -> None:
    """Cookies with an invalid signature are ignored, so that clients cannot make a node wait."""
    browser = Browser()
    assert browser.post(site.replica, "/post/", {"name": f"cookie {site.replica.server}"}).status == 200
    good = browser.cookies["litefs_position"]
    payload = base64.urlsafe_b64encode(b'{"default":999999999}').decode().rstrip("=")
    for value in ("", "x", good[:-1], payload + good[good.index(":") :], f"{payload}::", "%01", "9" * 4000):
        began = time.monotonic()
        reply = site.replica.fetch("GET", "/authors/", None, [("Cookie", f"litefs_position={value}")])
        assert (reply.status, reply.json["node"]) == (200, site.replica.name)
        check_duration(time.monotonic() - began, below=0.9)


def test_secrets_are_not_logged(site: Site) -> None:
    value = hop(site.primary, age=60)
    assert send(site.primary, value, target="/post/?token=private") == 403
    for node in site.nodes:
        assert SECRET not in node.output()
        assert value.partition(".")[2] not in node.output()
        assert "private" not in node.output()
