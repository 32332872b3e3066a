"""The lease expires while the supervisor and the lease process are paused."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from tests.cluster.forwarding.site import Site
from tests.cluster.run.nodes import SupervisedNode, raft_nodes
from tests.machine import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def node(tmp_path: Path, litefs_binary: Path) -> Iterator[SupervisedNode]:
    """Start a Raft cluster of one node."""
    (node,) = raft_nodes(1, tmp_path, litefs_binary, LEASE_TTL=2, FORWARDING_TIMEOUT=30)
    with node:
        node.start_and_wait()
        node.wait_for(node.is_primary, "it is the primary")
        yield node


@pytest.mark.slow
def test_lease_expires_during_transaction(node: SupervisedNode, tmp_path: Path) -> None:
    """The request runs again and writes once. Other requests succeed as well."""
    cluster: Any = SimpleNamespace(nodes=[node], primary=node, wait_equal=lambda *names: None)
    with Site(cluster, "gunicorn", tmp_path) as site, ThreadPoolExecutor(8) as threads:
        server = site.nodes[0]
        held = threads.submit(partial(server.fetch, "GET", f"/begun/atomic/?until={tmp_path}/go&name=held"))
        wait_until(lambda: "ran held" in server.output(), "the view is in its transaction")
        paused = [psutil.Process(node.pid), *node.lease_processes()]
        for process in paused:
            process.suspend()
        try:
            wait_until(lambda: not node.node_file.has_valid_lease(), "the lease has expired")
            (tmp_path / "go").touch()
            wait_until(lambda: server.logged(), "its commit is refused", context=server.output)
            waiting = threads.submit(partial(server.fetch, "POST", "/post/", {"name": "waiting"}))
            assert "held" not in server.fetch("GET", "/authors/").json["names"]
        finally:
            for process in paused:
                process.resume()
        assert (held.result().status, waiting.result().status) == (200, 200), server.output()
        names = [f"after-{number}" for number in range(40)]
        statuses = list(threads.map(lambda name: server.fetch("POST", "/post/", {"name": name}).status, names))
        assert statuses == [200] * len(names), server.output()
        assert {"held", "waiting", *names} <= set(server.fetch("GET", "/authors/").json["names"])
