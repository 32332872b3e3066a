"""Waits for the backup of a cluster."""

from __future__ import annotations

from collections.abc import Sequence

from litefs_django._litefs.backup.status_file import BackupStatus, read
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, wait_equal


def wait_until_stored(nodes: Sequence[SupervisedNode]) -> SupervisedNode:
    """Wait until the backup has the last transaction. Return the primary."""
    wait_equal(nodes)
    primary = primary_of(nodes)
    position = primary.detector.position(DATABASE)
    assert position is not None
    found: dict[str, BackupStatus] = {}

    def is_stored() -> bool:
        found.update(read(primary.run_path))
        return DATABASE in found and found[DATABASE].stored == position.txid

    primary.wait_for(is_stored, "everything is stored")
    return primary
