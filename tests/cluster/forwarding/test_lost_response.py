"""The primary commits the write of a GET request, and fails before it responds."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.cluster.forwarding.site import Site
from tests.cluster.run.nodes import primary_of, raft_nodes, wait_equal
from tests.machine import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_no_node_repeats_the_write(server: str, tmp_path: Path, litefs_binary: Path) -> None:
    """The view runs again on the node that forwarded the request, which may be the primary by then."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary)]
        for node in nodes:
            node.start()
        primary = primary_of(nodes)
        cluster: Any = SimpleNamespace(nodes=nodes, primary=primary, wait_equal=lambda name: wait_equal(nodes, name))
        site = stack.enter_context(Site(cluster, server, tmp_path, FORWARDING_TIMEOUT=60))
        threads = stack.enter_context(ThreadPoolExecutor())
        stack.callback((tmp_path / "go").touch)
        # With such a `code`, a request goes to the primary first.
        query = f"code={'a' * 16}&until={tmp_path}/go"
        paths = {
            f"/delayed/{how}/?name={node.name}-{how}&{query}": node
            for node in site.replicas
            for how in ("write", "read")
        }
        replies = [threads.submit(node.fetch, "GET", path) for path, node in paths.items()]
        wait_until(lambda: site.primary.output().count("ran node") == 4, "all views have run", context=site.logs)
        primary.kill_all()
        assert [reply.result().status for reply in replies[::2]] == [504, 504], site.logs()
        wait_until(lambda: all(f"ran {it.name}-read" in it.output() for it in site.replicas), "they run again")
        (tmp_path / "go").touch()
        assert [reply.result().status for reply in replies[1::2]] == [200, 200], site.logs()
