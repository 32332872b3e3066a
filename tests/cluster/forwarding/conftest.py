from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cluster.forwarding.shop import SETTINGS
from tests.cluster.forwarding.steps import Requests
from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.project import OWN_COPY
from tests.support.service import Service

# The views whose behaviour on a replica is tested, mostly because they write there.
READS = [
    *OWN_COPY,
    *("/write/*", "/awrite/*", "/template/", "/session/", "/message/", "/thread/", "/late/", "/mail/", "/told/*"),
    *("/handled*", "/ahandled*", "/marked*", "/amarked/", "/cached/", "/counted/", "/rest/*", "/admin/*", "/opened/*"),
]


@pytest.fixture
def site(shared_cluster: MakeCluster, server: str) -> Cluster:
    """The usual `site`, with more views that replicas run."""
    django = {"PAGES": "all", "ROOT_URLCONF": "tests.support.project.reads_views"}
    litefs = {"LEASE_TTL": LONG_LEASE, "METRICS": {}, "READS": READS, "WRITES": ["/told/", "/told/a*", "/answer/"]}
    return shared_cluster(server=server, django=django, **litefs)


@pytest.fixture
def shop(shared_cluster: MakeCluster, server: str) -> Cluster:
    """Three nodes with the default settings of the product, so that replicas run no view of the site."""
    return shared_cluster(server=server, django=SETTINGS, READS=[], LEASE_TTL=LONG_LEASE)


@pytest.fixture
def service() -> Iterator[Service]:
    with Service() as service:
        yield service


@pytest.fixture
def requests(tmp_path: Path, service: Service) -> Iterator[Requests]:
    with ThreadPoolExecutor(40) as threads:
        requests = Requests(threads, tmp_path / "gate", service)
        yield requests
        requests.gate.touch()
