"""The primary's disk is full, and no other node can take over."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.machine import fill_disk, small_disk
from tests.support.pages import add_author, assert_not_saved, authors


# With 0 bytes left, a new connection cannot even read.
@pytest.mark.parametrize(("server", "left"), [("gunicorn", 0), ("uvicorn", 0), ("gunicorn", 1 << 19)])
def test_write_waits_for_disk_space(make_cluster: MakeCluster, server: str, left: int) -> None:
    site = make_cluster(2, bare=True, server=server, django={"PAGES": "all"}, FORWARDING_TIMEOUT=3)
    primary = site.primary
    with small_disk(primary.data), site, ThreadPoolExecutor() as threads:
        for node in site.nodes:
            filler = fill_disk(primary.data, left)
            assert_not_saved(refused := add_author(node, "refused"))
            assert "disk is full" in refused.text
            primary.wait_for_line("disk is full")
            waiting = threads.submit(add_author, node, node.name)
            assert not wait([waiting], timeout=0.3).done
            if left:
                assert node.fetch("GET", "/authors/").status == 200
            filler.unlink()
            assert waiting.result().status == 200
        assert authors(primary) == ["node1", "node2"]
