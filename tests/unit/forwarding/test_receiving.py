import time
from multiprocessing import get_context
from pathlib import Path

import pytest

from litefs_django.forwarding.receiving import PERIOD_LENGTH, record


def test_each_request_is_recorded_once(tmp_path: Path) -> None:
    directory, until = tmp_path / "run" / "forwarded", time.time() + 20
    assert record(directory, "a", until)
    assert record(directory, "b", until)
    assert not record(directory, "a", until)
    assert directory.parent.stat().st_mode & 0o777 == 0o700


def test_expired_records_are_removed(tmp_path: Path) -> None:
    now = time.time()
    assert record(tmp_path, "a", now - 2 * PERIOD_LENGTH)
    assert record(tmp_path, "b", now + PERIOD_LENGTH)
    assert record(tmp_path, "c", now + 3 * PERIOD_LENGTH)
    assert {path.name for path in tmp_path.glob("*/*")} == {"b", "c"}


@pytest.mark.slow
def test_many_processes(tmp_path: Path) -> None:
    """Only one of them records a request, even if its period has just begun."""
    until = time.time() + 20
    with get_context("spawn").Pool(4) as pool:
        for number in range(50):
            calls = [(tmp_path, "same", until + number * PERIOD_LENGTH)] * 4
            assert sum(pool.starmap(record, calls, chunksize=1)) == 1


def test_unusable_directory(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(OSError, match="Not a directory"):
        record(tmp_path / "file", "a", time.time())
