"""The primary's disk is full, and no other node can take over."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from tests.cluster.forwarding.site import Site
from tests.cluster.forwarding.test_errors import Meanwhile
from tests.cluster.nodes import StaticCluster
from tests.machine import fill_disk, small_disk, wait_until

pytestmark = pytest.mark.cluster


# With 0 bytes left, a new connection cannot even read.
@pytest.mark.slow
@pytest.mark.parametrize("left", [0, 1 << 19])
@pytest.mark.ci_variants("gunicorn-0", "uvicorn-524288")
def test_write_waits_for_disk_space(tmp_path: Path, litefs_binary: Path, server: str, left: int) -> None:
    cluster = StaticCluster(2, tmp_path, litefs_binary)
    with small_disk(cluster.nodes[0].data), cluster, Site(cluster, server, tmp_path, FORWARDING_TIMEOUT=2) as site:
        for node in site.nodes:
            filler = fill_disk(site.primary.litefs_node.data, left)
            refused = node.fetch("POST", "/post/", {"name": f"refused-{node.name}"})
            assert (refused.status, refused.get("Retry-After")) == (503, "2")
            assert "disk is full" in refused.text
            before = site.primary.output().count("disk is full")
            waiting = Meanwhile(partial(node.fetch, "POST", "/post/", {"name": f"waited-{node.name}"}))
            wait_until(lambda: site.primary.output().count("disk is full") > before, "the write has failed once")  # noqa: B023
            if left:
                assert node.fetch("GET", "/authors/").status == 200
            filler.unlink()
            assert waiting.result().status == 200
        names = site.primary.fetch("GET", "/authors/").json["names"]
        assert names == [f"waited-{node.name}" for node in site.nodes]
