"""The cron jobs that this node has claimed, but not started. The supervisor reports them to the other nodes.

Each claim (jobs/cron_claims.py) has a random token, and an empty file:

    RUN_PATH/.job-claim-4be0643f1d98573b

The job's process locks the file before it claims, and deletes it before it starts the job. So a file without a lock
proves that its job will never start with that claim, also if the process was killed.
"""

import fcntl
import os
import re
import secrets
from enum import StrEnum
from pathlib import Path

from litefs_django.system.atomic_file import sync

# With the dot, litefs_run does not take a file for one of its own, which it would keep from being deleted.
JOB_FILE_PREFIX = ".job-"


class ClaimState(StrEnum):
    PENDING = "pending"  # the node may still start the job
    GIVEN_BACK = "given back"
    USED = "used"  # the job has started, or nothing proves the opposite


class UnstartedJob:
    """The file of one claim. Raise OSError if it cannot be created."""

    def __init__(self, run_path: Path) -> None:
        self.token = secrets.token_hex(8)
        self._path = _path_of(run_path, self.token)
        self._file = self._path.open("xb")
        fcntl.flock(self._file, fcntl.LOCK_EX)

    def record_start(self) -> None:
        """Give up the right to give the claim back. Raise OSError: the job must not start then."""
        try:
            self._path.unlink()
        except FileNotFoundError:  # RUN_PATH was cleaned, so the claim counts as used already
            return
        # RUN_PATH may be on a disk. A file that returned after a power cut would let the job start again.
        sync(self._path.parent)

    def close(self) -> None:
        """Give the claim back, unless `record_start` was called."""
        self._file.close()


def find_state(run_path: Path, token: str) -> ClaimState:
    """Return the state of this node's claim with this token. Raise OSError."""
    if not re.fullmatch("[0-9a-f]+", token):
        return ClaimState.USED
    try:
        with _path_of(run_path, token).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            # The job may have started between the two calls above.
            return ClaimState.GIVEN_BACK if os.fstat(file.fileno()).st_nlink else ClaimState.USED
    except FileNotFoundError:
        return ClaimState.USED
    except BlockingIOError:
        return ClaimState.PENDING


def _path_of(run_path: Path, token: str) -> Path:
    return run_path / f"{JOB_FILE_PREFIX}claim-{token}"
