import shutil

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster


@pytest.fixture
def nodes(shared_cluster: MakeCluster) -> Cluster:
    """Three nodes with Raft, whose shared directory is empty. Replicas run each GET request."""
    site = {"PAGES": "all", "ALLOWED_HOSTS": [None, "*"]}  # None is a variable that is not set
    cluster = shared_cluster(server="gunicorn", shares_media=True, LEASE_TTL=LONG_LEASE, READS=["*"], django=site)
    for path in cluster.primary.media.iterdir():
        shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
    cluster.wait_equal("litefs_directories.sqlite3")
    return cluster
