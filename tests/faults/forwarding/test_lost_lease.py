"""Requests that are in progress while the primary loses its lease."""

import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial

from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.pages import add_author, authors, held
from tests.support.verdicts import check_duration
from tests.support.visitor import Visitor, now


def test_lease_expires_during_transaction(start_cluster: MakeCluster) -> None:
    """The request saves nothing, and does not start again. Other requests succeed."""
    node = start_cluster(1, server="gunicorn", django={"PAGES": "all"}, LEASE_TTL=2, FORWARDING_TIMEOUT=30).primary
    with ThreadPoolExecutor(8) as threads:
        with ExitStack() as pause:
            with held(node, "GET", "/begun/atomic/") as reply:
                pause.enter_context(node.paused("supervisor", "lease"))
                node.wait_for(lambda: not node.node_file.has_valid_lease(), "the lease has expired")
                node.forget_output()
            node.wait_for(node.logged, "its commit is refused")
            waiting = threads.submit(add_author, node, "waiting")
            assert authors(node) == []
        assert (reply.result().status, waiting.result().status) == (500, 200)
        assert "<h1>Not saved</h1>" in reply.result().text
        names = [f"after-{number:02}" for number in range(40)]
        assert {each.status for each in threads.map(partial(add_author, node), names)} == {200}
    assert authors(node) == [*names, "waiting"]


def test_reads_continue_and_writes_resume(make_cluster: MakeCluster, server: str) -> None:
    """The majority is lost while more clients write than the servers have threads."""
    site = make_cluster(server=server, LEASE_TTL=1.5)
    for node in site.nodes:
        node.server_options = ["--threads=6"] if server == "gunicorn" else []
    site.start()
    site.wait_for(lambda: all(Visitor().tag(node).status == 200 for node in site.nodes), "all nodes accept writes")
    primary = site.primary

    def write(node: Node) -> float:
        deadline = now() + 60
        while (visit := Visitor().tag(node)).status != 200:
            assert now() < deadline, visit
            time.sleep(0.1)
        return visit.ended

    with ThreadPoolExecutor(24) as threads, ExitStack() as pauses:
        for node in site.others(primary):
            pauses.enter_context(node.paused("lease"))
        site.wait_for(lambda: not primary.is_primary(), "the primary has lost its role")
        writers, began = [threads.submit(write, node) for node in site.nodes * 8], now()
        while now() < began + 3:
            for read in map(Visitor().read, site.nodes):
                assert read.status == 200, read
                check_duration(read.ended - read.began, below=8)
            assert not wait(writers, timeout=0.1).done
        healed = now()
    check_duration(max(writer.result() for writer in writers) - healed, below=5)
