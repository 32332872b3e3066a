"""A claim counts as given back only if its job can never start."""

import fcntl
from contextlib import closing
from pathlib import Path
from typing import IO

import pytest

from litefs_django.ipc.unstarted_jobs import ClaimState, UnstartedJob, find_state


@pytest.mark.parametrize(("starts", "state"), [(True, ClaimState.USED), (False, ClaimState.GIVEN_BACK)])
def test_states(tmp_path: Path, starts: bool, state: ClaimState) -> None:
    with closing(UnstartedJob(tmp_path)) as job:
        assert find_state(tmp_path, job.token) is ClaimState.PENDING
        if starts:
            job.record_start()
    assert find_state(tmp_path, job.token) is state


def test_a_job_that_starts_during_the_question(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = UnstartedJob(tmp_path)
    flock = fcntl.flock

    def start_and_lock(file: IO[bytes], operation: int) -> None:
        job.record_start()
        job.close()
        flock(file, operation)

    monkeypatch.setattr(fcntl, "flock", start_and_lock)
    assert find_state(tmp_path, job.token) is ClaimState.USED


def test_a_job_starts_although_its_file_was_removed(tmp_path: Path) -> None:
    with closing(UnstartedJob(tmp_path)) as job:
        (file,) = tmp_path.iterdir()
        file.unlink()
        job.record_start()
    assert find_state(tmp_path, job.token) is ClaimState.USED


@pytest.mark.parametrize("token", ["", "0123", "a/b", "\0"])
def test_unknown_tokens(tmp_path: Path, token: str) -> None:
    assert find_state(tmp_path, token) is ClaimState.USED
