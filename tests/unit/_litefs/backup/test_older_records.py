"""The claim and the node's record of this release, beside an earlier one."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from litefs_django._litefs.backup.node_record import NodeRecord
from litefs_django._litefs.backup.records import Claim, read_claim, write_claim
from litefs_django._litefs.backup.store import BackupStore
from tests.released import unpack
from tests.support.variants import accepted_releases

READ_AND_WRITE = """
import pathlib, sys
from litefs_django._litefs.backup import node_record, records, store

url, directory = sys.argv[1:]
assert records.__file__.startswith(directory)
backup = store.BackupStore(url)
record = node_record.NodeRecord(pathlib.Path(directory), "db", url)
print(records.read_claim(backup).node, record.memory.token, record.memory.last)
records.write_claim(backup, records.Claim("old", "owner", 2.0))
record.remember(last=8)
"""


@accepted_releases
def test_each_version_reads_the_other(tmp_path: Path, release: str) -> None:
    store = BackupStore(f"file://{tmp_path}/store")
    write_claim(store, Claim("new", "owner", 1.0, litefs_id="id", consent=7))
    NodeRecord(tmp_path, "db", store.url).remember(token="owner", last=7, next_token="next", silence=3.0)
    environment = {**os.environ, "PYTHONPATH": str(unpack(release, tmp_path / "released"))}
    command = [sys.executable, "-P", "-c", READ_AND_WRITE, store.url, str(tmp_path)]
    assert subprocess.check_output(command, env=environment, text=True) == "new owner 7\n"
    assert read_claim(store) == Claim("old", "owner", 2.0)
    assert NodeRecord(tmp_path, "db", store.url).memory.last_of("owner") == 8
