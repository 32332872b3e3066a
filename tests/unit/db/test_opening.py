from __future__ import annotations

from pathlib import Path

import pytest

from litefs_django.db.backends.sqlite3.opening import _remove_plain_wal


@pytest.mark.parametrize(
    ("content", "is_on_litefs", "stays"), [("", False, False), ("a", False, True), ("", True, True)]
)
def test_only_an_empty_plain_wal_is_removed(tmp_path: Path, content: str, is_on_litefs: bool, stays: bool) -> None:
    (wal := tmp_path / "db-wal").write_text(content)
    _remove_plain_wal(tmp_path / "db", tmp_path.stat().st_dev if is_on_litefs else -1)
    assert wal.exists() is stays
