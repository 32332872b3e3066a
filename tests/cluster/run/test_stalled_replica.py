"""A replica that applies no transactions leaves the visitors, and repairs itself."""

import pytest

from tests.support.fixtures import LONG_LEASE, MakeCluster, StartPython
from tests.support.visitor import Visitor

# The backend cannot cancel the read of another program.
READ_FOREVER = """
import signal, sqlite3
from django.db import connection
reader = sqlite3.connect(connection.database_file.path)
reader.execute("BEGIN")
reader.execute("SELECT * FROM sqlite_master").fetchall()
print("reading", flush=True)
signal.pause()
"""


@pytest.mark.slow
def test_a_lock_that_is_never_released(start_cluster: MakeCluster, start_python: StartPython) -> None:
    cluster = start_cluster(2, server="gunicorn", LEASE_TTL=LONG_LEASE, MAX_LAG=1, MAX_REPLICATION_WAIT=1)
    replica = cluster.replica
    reader = start_python(replica, READ_FOREVER)
    assert reader.stdout is not None
    assert reader.stdout.readline() == "reading\n"
    with replica.remounting():
        write = Visitor().write(cluster.primary)
        cluster.wait_for(replica.node_file.is_stalled, "the replica has stalled")
        assert not replica.is_ready()
        assert cluster.primary.is_ready()
    cluster.wait_for(replica.is_ready, "the replica is ready")
    assert replica.tags() == [write.name]
