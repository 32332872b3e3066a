"""Requests to the views in project/views.py."""

import uuid
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from django.core import signing

from tests.support.endpoint import Endpoint, Headers, Reply
from tests.support.node import Node
from tests.support.visitor import Visitor

POSITION_SIGNER = signing.TimestampSigner(key="only for tests", salt="litefs_django.forwarding.read_your_writes")


def add_author(node: Endpoint, name: str, headers: Headers = ()) -> Reply:
    return node.fetch("POST", "/post/", {"name": name}, headers)


def authors(node: Endpoint) -> list[str]:
    """Return the sorted names."""
    return list(node.fetch("GET", "/authors/").json["names"])


def ran_on(reply: Reply) -> str:
    """Return the name of the node that ran the view, which must have succeeded."""
    assert reply.status == 200, reply
    return str(reply.json["node"])


def assert_not_saved(reply: Reply) -> None:
    assert (reply.status, reply.get("Retry-After")) == (503, "2")
    assert "no-store" in (reply.get("Cache-Control") or "")


def cookie_ahead(alias: str = "default") -> tuple[str, str]:
    """Return a header with a position that no node reaches."""
    return "Cookie", f"litefs_position={POSITION_SIGNER.sign_object({alias: 10**9})}"


@contextmanager
def held(
    node: Node, method: str, path: str, *, on: Node | None = None, visitor: Visitor | None = None, **options: Any
) -> Iterator[Future[Reply]]:
    """Send a request with the name "held" to `node`. During the block, its view waits there, or `on` another node."""
    until, threads = node.directory.with_name(uuid.uuid4().hex), ThreadPoolExecutor()
    path += f"{'&' if '?' in path else '?'}name=held&until={until}"
    reply = threads.submit((visitor or Visitor()).fetch, node, method, path, **options)
    threads.shutdown(wait=False)
    try:
        (on or node).wait_for_line("ran held")
        yield reply
    finally:
        until.touch()
