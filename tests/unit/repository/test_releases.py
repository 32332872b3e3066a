"""Earlier releases, and the names that this release shares with them.

The formats of single files and messages are pinned beside their other tests (`test_format_has_not_changed`).
tests/faults/test_releases.py has whole nodes.
"""

import subprocess
import sys
from pathlib import Path

from litefs_django.cluster.raft import in_sync_tracker, raft_file
from litefs_django.cluster.replication import unreplicated, unreplicated_saver
from litefs_django.cluster.standby import spool
from litefs_django.ipc import readers_file, unfinished_requests
from litefs_django.supervisor.processes import on_primary
from litefs_django.supervisor.start import launch
from litefs_django.system import file_lock
from tests.released import LAST, unpack
from tests.support.variants import runs_last_release


@runs_last_release
def test_the_last_release_deploys_the_packages_that_it_needs(tmp_path: Path) -> None:
    """Otherwise, its nodes refuse to start in tests/system/deploy."""
    code = """
import io, zipfile
from litefs_django._litefs.install import extras
from litefs_django.deploy.packing.own_package import make_wheel
wheel = zipfile.ZipFile(io.BytesIO(make_wheel()))
(fields,) = [wheel.read(name).decode() for name in wheel.namelist() if name.endswith("/METADATA")]
for extra, names in extras._EXTRAS.items():
    for name in names:
        assert f'{extras.REQUIREMENTS[name]}; extra == "{extra}"' in fields, name
"""
    command = [sys.executable, "-c", code]
    ended = subprocess.run(command, cwd=unpack(LAST, tmp_path), capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


def test_names_of_shared_files(tmp_path: Path) -> None:
    """Processes of both releases use the same locks, and find what the others have stored."""
    locks = file_lock.writer_lock_path, file_lock.commit_lock_path, file_lock.migration_lock_path
    assert [lock(tmp_path, "db").name for lock in locks] == ["db.writer_lock", "db.commit_lock", "db.migration_lock"]
    assert unfinished_requests.NAME == "unfinished_requests"
    assert on_primary._LOCK == "on_primary_lock"
    assert (launch.SUPERVISOR_CONFIG, raft_file.RAFT_DIRECTORY) == ("node.json", "raft")
    assert (raft_file.NAME, in_sync_tracker.NAME) == ("raft.json", "in_sync.json")
    saver = unreplicated_saver
    assert (saver.OWN_START, saver.FOLLOWED, raft_file.INCOMPLETE) == ("own_start.json", "followed.json", "incomplete")
    assert (spool.NAME, readers_file.NAME) == ("spool", "readers")
    assert unreplicated.DIRECTORY == "unreplicated"
