"""Fixtures for tests on real nodes."""

import sqlite3
import subprocess
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from pytest_django import DjangoDbBlocker

from litefs_django.cluster.replication import unreplicated
from tests.support.clock import clock_problem
from tests.support.cluster import Cluster
from tests.support.disks import disk_problem
from tests.support.network import network_problem
from tests.support.node import DATABASE, Node
from tests.support.requirements import require

if TYPE_CHECKING:
    from tests.support.connections import DjangoConnections

MakeCluster = Callable[..., Cluster]
Serve = Callable[..., None]
StartPython = Callable[..., subprocess.Popen[str]]

# Seconds of LEASE_TTL with which a busy machine causes no failover.
LONG_LEASE = 30

_CLUSTERS = pytest.StashKey[list[Cluster]]()
_HAS_FAILED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show the nodes' output with a failure."""
    report = yield
    if report.failed:
        item.stash[_HAS_FAILED] = True
        report.sections += [(f"Nodes in {each.directory}", each.output()) for each in item.stash.get(_CLUSTERS, [])]
    return report


def _new_cluster(directory: Path, count: int, options: dict[str, Any]) -> Cluster:
    needs: dict[str, Callable[[], str | None]] = {
        "network": network_problem,
        "disks": disk_problem,
        "clocks": clock_problem,
    }
    for option, find_problem in needs.items():
        if options.get(option):
            require(find_problem())
    return Cluster(directory, count, **options)


# Clusters for one test


@pytest.fixture
def make_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MakeCluster]:
    """A function that takes the options of `Cluster`. It starts no node."""
    with ExitStack() as stack:

        def make(count: int = 3, directory: Path = tmp_path, **options: Any) -> Cluster:
            cluster = _new_cluster(directory, count, options)
            request.node.stash.setdefault(_CLUSTERS, []).append(cluster)
            stack.callback(cluster.clean_up)
            cluster.start_services()
            return cluster

        yield make


@pytest.fixture
def start_cluster(make_cluster: MakeCluster) -> MakeCluster:
    """Like `make_cluster`, but the nodes run."""

    def start(count: int = 3, **options: Any) -> Cluster:
        cluster = make_cluster(count, **options)
        cluster.start()
        return cluster

    return start


@pytest.fixture
def bare_cluster(start_cluster: MakeCluster) -> Cluster:
    """Three nodes with LiteFS alone, a fixed primary and no database."""
    return start_cluster(bare=True)


# Clusters that tests share


def _lacks_votes(cluster: Cluster) -> bool:
    """A node does not vote for a lease after its restart. With a long lease, a new cluster is ready sooner."""
    has_long_lease = cluster.nodes[0].litefs.get("LEASE_TTL") == LONG_LEASE
    return has_long_lease and not all(node.is_running and node.votes() for node in cluster.nodes)


class _Shared:
    """The last shared cluster of this process. There is only one, because idle nodes use the processor, too."""

    def __init__(self, directories: pytest.TempPathFactory) -> None:
        self._directories = directories
        self._cluster: Cluster | None = None
        self._options: object = None

    def get(self, count: int, options: dict[str, Any]) -> Cluster:
        if self._cluster is not None and self._options == (count, options) and not _lacks_votes(self._cluster):
            self._reset(self._cluster)
            return self._cluster
        self.close()
        self._cluster = _new_cluster(self._directories.mktemp("shared"), count, options)
        self._cluster.start()
        self._options = count, options
        return self._cluster

    def _reset(self, cluster: Cluster) -> None:
        cluster.start()
        with closing(sqlite3.connect(cluster.primary.database(), timeout=30)) as connection, connection:
            for table in ("book_tags", "book", "author", "tag", "counter"):
                connection.execute(f"DELETE FROM cluster_{table} WHERE id")
        cluster.wait_equal()
        for node in cluster.nodes:
            node.forget_output()
            unreplicated.dismiss(node.data)  # with those of an earlier test, the cluster would never be healthy

    def close(self) -> None:
        cluster, self._cluster, self._options = self._cluster, None, None
        if cluster is not None:
            cluster.clean_up()


@pytest.fixture(scope="session")
def _shared(tmp_path_factory: pytest.TempPathFactory, nothing_left_behind: None) -> Iterator[_Shared]:
    with closing(_Shared(tmp_path_factory)) as shared:
        yield shared


@pytest.fixture(autouse=True)
def _end_unused_cluster(request: pytest.FixtureRequest, _shared: _Shared) -> None:
    if "shared_cluster" not in request.fixturenames:
        _shared.close()


@pytest.fixture
def shared_cluster(request: pytest.FixtureRequest, _shared: _Shared) -> Iterator[MakeCluster]:
    """Like `start_cluster`, but it returns the cluster of the previous test if that had the same options, and passed.

    All nodes run, and the project's models have no rows. A test may change roles, but not settings.
    """

    def get(count: int = 3, **options: Any) -> Cluster:
        cluster = _shared.get(count, options)
        request.node.stash.setdefault(_CLUSTERS, []).append(cluster)
        return cluster

    yield get
    if request.node.stash.get(_HAS_FAILED, False):
        _shared.close()


@pytest.fixture
def cluster(shared_cluster: MakeCluster) -> Cluster:
    """Three nodes with Raft under litefs_run, whose application idles."""
    return shared_cluster(LEASE_TTL=LONG_LEASE)


@pytest.fixture(params=["gunicorn", "uvicorn"])
def server(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def site(shared_cluster: MakeCluster, server: str) -> Cluster:
    """Three nodes with Raft under litefs_run that serve all pages of the project, with WSGI and with ASGI."""
    litefs = {"LEASE_TTL": LONG_LEASE, "METRICS": {}, "WRITES": ["/told/", "/told/a*", "/answer/"]}
    return shared_cluster(server=server, django={"PAGES": "all"}, **litefs)


@pytest.fixture
def serve(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Serve]:
    """A function that starts or replaces servers beside the shared `cluster`, for other settings than those of `site`.

    By default they run on `cluster.primary` and `cluster.replica`. `options` are the server's, and `urls` replaces
    the URLs that these servers have for some nodes.
    """
    original = {node: node.litefs for node in cluster.nodes}

    def answers(node: Node) -> bool:
        # Unlike the health checks, this imports the views, and does not wait until a restarted node votes.
        try:
            return node.fetch("GET", "/ping/").status > 0
        except OSError:
            return False

    def stop(node: Node) -> None:
        node.kill_server()
        node.wait_for(lambda: not node.server or not answers(node), "the port is free")

    def start(server: str, *nodes: Node, django: Any = (), options: Any = (), urls: Any = (), **litefs: Any) -> None:
        nodes = nodes or (cluster.primary, cluster.replica)
        urls = {node: node.url for node in cluster.nodes} | dict(urls)
        members = {node.name: node.member | {"URL": url, "PUBLIC_URL": url} for node, url in urls.items()}
        for node in nodes:
            stop(node)
            monkeypatch.setattr(node, "server", server)
            monkeypatch.setattr(node, "server_options", options)
            monkeypatch.setattr(node, "django", {"PAGES": "all", **dict(django)})
            monkeypatch.setattr(node, "litefs", {**original[node], "NODES": members, **litefs})
            node.start_server()
        cluster.wait_for(lambda: all(map(answers, nodes)), "the servers answer")

    yield start
    for node in cluster.nodes:
        stop(node)


# Django on a node


@pytest.fixture
def django_connection(django_db_blocker: DjangoDbBlocker) -> Iterator[DjangoConnections]:
    """A function that opens a Django connection on any node. It closes when the test ends."""
    from tests.support.connections import DjangoConnections  # imports models

    with django_db_blocker.unblock(), DjangoConnections() as connect:
        yield connect


@pytest.fixture
def start_python() -> Iterator[StartPython]:
    """Popen with the arguments of `connections.python`, and pipes. The processes end with the test."""
    from tests.support.connections import python

    started: list[subprocess.Popen[str]] = []

    def start(node: Node, code: str, name: str = DATABASE, **options: Any) -> subprocess.Popen[str]:
        pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        started.append(subprocess.Popen(**python(node, code, name, **options) | pipes))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.communicate()
