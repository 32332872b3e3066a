"""What readers learn about LiteFS's waits. It is a fake, because a real one cannot be held in each of these states."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.replication.lock_watch import LockWatch, Need
from litefs_django.ipc import readers_file
from litefs_django.ipc.readers_file import ReadersFile


def check(run_path: Path, need: Need, *, is_waiting: bool, is_applying: bool = False, **state: object) -> Mock:
    """Check once, and return the pending transactions."""
    readers_file.reset(run_path)
    pending = Mock(is_between_primaries=False, may_miss_wait=False, applied_count=0, seconds_waited=lambda: 0.0)
    pending.configure_mock(**state)
    litefs = Mock(waits_for_readers=lambda: is_waiting, waits_to_apply=lambda: is_applying)
    LockWatch(litefs, pending, run_path, lambda: need)._check()
    return pending


@pytest.mark.parametrize("need", Need)
@pytest.mark.parametrize("is_waiting", [False, True])
def test_without_a_primary(tmp_path: Path, need: Need, is_waiting: bool) -> None:
    pending = check(tmp_path, need, is_waiting=is_waiting, is_between_primaries=True)
    pending.set_blocked.assert_called_once_with(is_waiting and need is not Need.NONE)
    assert bool(ReadersFile(tmp_path).urgent_since) is (need is Need.URGENT)


@pytest.mark.parametrize("is_applying", [False, True])
def test_a_transaction_that_is_not_recorded(tmp_path: Path, is_applying: bool) -> None:
    pending = check(tmp_path, Need.ORDINARY, is_waiting=True, is_applying=is_applying, may_miss_wait=True)
    pending.set_blocked.assert_called_once_with(is_applying)


@pytest.mark.parametrize(
    ("is_waiting", "applied", "is_futile"), [(False, 0, True), (True, 0, False), (False, 7, False)]
)
def test_no_long_pause_for_one_large_transaction(
    tmp_path: Path, is_waiting: bool, applied: int, is_futile: bool
) -> None:
    check(tmp_path, Need.ORDINARY, is_waiting=is_waiting, applied_count=applied, seconds_waited=lambda: 0.6)
    assert bool(ReadersFile(tmp_path).futile_until) is is_futile
