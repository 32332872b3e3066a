"""node.primary() with Raft. With real LiteFS: tests/cluster/raft/test_raft.py."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from litefs_django import is_primary, primary
from litefs_django.ipc.node_file import NodeFileLeaseWriter, NodeFileWriter, boottime_ns
from tests.support.machine import SECRET


@pytest.fixture
def lease(tmp_path: Path, configure: Callable[..., None]) -> Iterator[NodeFileLeaseWriter]:
    """Return the writer for the lease status of web1, whose LiteFS is a replica."""
    mount, run_path = tmp_path / "mount", tmp_path / "run"
    mount.mkdir()
    run_path.mkdir()
    (mount / "db.sqlite3").touch(mode=0o444)
    configure(
        {
            "NODE": "web1",
            "NODES": {name: {"ADDRESS": name} for name in ("web1", "web2")},
            "LEADER_ELECTION": "raft",
            "SECRET": SECRET,
            "MOUNT_PATH": mount,
            "DATA_PATH": tmp_path / "data",
            "RUN_PATH": run_path,
        },
        default={"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3"},
    )
    writer = NodeFileWriter(run_path)
    lease = NodeFileLeaseWriter(run_path)
    lease.beat()
    yield lease
    writer.close()


def name_of_primary() -> str | None:
    node = primary()
    return None if node is None else node.name


def test_lease_holder_is_primary(lease: NodeFileLeaseWriter) -> None:
    lease.set_holder("web2")
    assert name_of_primary() == "web2"
    lease.set_holder(None)
    assert name_of_primary() is None


def test_this_node_is_primary_after_litefs(lease: NodeFileLeaseWriter, tmp_path: Path) -> None:
    lease.set_holder("web1")
    lease.set_deadline(boottime_ns() / 1e9 + 60)
    assert name_of_primary() is None
    (tmp_path / "mount" / "db.sqlite3").chmod(0o666)
    assert is_primary()
    assert name_of_primary() == "web1"
    lease.set_deadline(0)
    assert not is_primary()
    assert name_of_primary() is None


def test_this_node_is_not_primary_while_its_role_is_confirmed(lease: NodeFileLeaseWriter, tmp_path: Path) -> None:
    """After a pause of its machine, another node may be the primary."""
    lease.set_holder("web1")
    lease.set_deadline(boottime_ns() / 1e9 + 60)
    (tmp_path / "mount" / "db.sqlite3").chmod(0o666)
    lease.set_confirmed(False)
    assert not is_primary()
    assert name_of_primary() is None
    lease.set_confirmed(True)
    assert is_primary()
    assert name_of_primary() == "web1"
