from pathlib import Path

import pytest

from litefs_django.ipc.write_counters import WriteCounters, read, reset


@pytest.mark.parametrize("words", [6, 0], ids=["complete", "just created"])
def test_all_writers_see_an_ignored_commit(tmp_path: Path, words: int) -> None:
    (path := tmp_path / "db.writes").write_bytes(bytes(8 * words))
    writer, other = WriteCounters(path), WriteCounters(path)
    writer.record_ignored_commit(2)
    assert read(path).failures == 1
    other.record_transaction(has_changed_rows=True)
    assert other.has_ignored_commit(2)
    assert not other.has_ignored_commit(4)  # LiteFS has restarted
    reset(path)
    assert not other.has_ignored_commit(2)
