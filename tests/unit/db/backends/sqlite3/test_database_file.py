"""A node's role from one stat. tests/mount/test_mount.py checks the mode bits of a real LiteFS."""

from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.standby.received_file import ReceivedFileWriter
from litefs_django.conf.parse import parse_settings
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile, Role
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable
from litefs_django.ipc.node_file import NodeFile, NodeFileLeaseWriter, NodeFileWriter, boottime_ns
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.errors import MountError


def database_file(directory: Path, **litefs: Any) -> DatabaseFile:
    settings = parse_settings({"NODE": "web1", **litefs}, {})
    return DatabaseFile("default", directory / "db", settings, LiteFSMount(directory), NodeFile(directory))


RAFT = {"NODES": {"web1": {"ADDRESS": "127.0.0.1"}}}
FIXED = {**RAFT, "PRIMARY": "web1"}


@pytest.mark.parametrize("litefs", [RAFT, FIXED])
def test_mode_bits_alone_do_not_make_a_listed_node_the_primary(tmp_path: Path, litefs: dict[str, Any]) -> None:
    file, device = tmp_path / "db", tmp_path.stat().st_dev
    file.touch(mode=0o644)
    listed, unlisted = database_file(tmp_path, **litefs), database_file(tmp_path)
    assert unlisted.role(device) is Role.PRIMARY
    assert listed.role(device) is Role.REPLICA, "no supervisor says until when"
    writer = NodeFileWriter(tmp_path)
    listed = database_file(tmp_path, **litefs)
    lease, now = NodeFileLeaseWriter(tmp_path), boottime_ns() / 1e9
    lease.set_deadline(now + 60)
    assert listed.role(device) is Role.PRIMARY
    lease.set_deadline(now - 0.001)
    assert listed.role(device) is Role.REPLICA
    lease.set_deadline(0)
    assert listed.role(device) is Role.REPLICA
    assert unlisted.role(device) is Role.PRIMARY
    writer.close()


def test_no_last_txid_without_the_mount(tmp_path: Path) -> None:
    """LiteFS can be unmounted right after a commit. With TXID 0, that commit would not wait for the standby."""
    with pytest.raises(MountError, match="no longer serves"):
        database_file(tmp_path, **RAFT).last_txid()


@pytest.mark.parametrize("litefs", [{}, RAFT])
def test_a_lease_alone_does_not_make_a_primary_either(tmp_path: Path, litefs: dict[str, Any]) -> None:
    file, device = tmp_path / "db", tmp_path.stat().st_dev
    writer = NodeFileWriter(tmp_path)
    NodeFileLeaseWriter(tmp_path).set_deadline(boottime_ns() / 1e9 + 60)
    found = database_file(tmp_path, **litefs)
    assert found.role(device) is Role.GONE
    file.touch()
    file.chmod(0o444)
    assert found.role(device) is Role.REPLICA
    assert found.role(device + 1) is Role.GONE
    writer.close()


@pytest.mark.parametrize("litefs", [RAFT, FIXED])
def test_a_listed_node_requires_the_state_of_the_standby(tmp_path: Path, litefs: dict[str, Any]) -> None:
    writer = NodeFileWriter(tmp_path)
    writer.mark_mount_up()
    file = database_file(tmp_path, **litefs, RUN_PATH=str(tmp_path))
    with pytest.raises(LiteFSUnavailable, match="Nothing was written"):
        file.received_file(file.node_file.generation())
    assert database_file(tmp_path).received_file(writer.generation).grant() == 0
    ReceivedFileWriter(tmp_path).begin(7)
    assert file.received_file(writer.generation).grant() == 7, "the error is not cached"
    writer.close()
