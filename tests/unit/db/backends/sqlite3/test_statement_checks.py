"""The checks that need no connection. With a real LiteFS: tests/mount/backend/test_primary.py."""

import sqlite3
from pathlib import Path

import pytest

from litefs_django.db.backends.sqlite3.statement_checks import _check_attached


def test_only_a_uri_attaches_read_only(tmp_path: Path) -> None:
    """Without "file:", SQLite creates a file whose name ends with "?mode=ro"."""
    _check_attached(f"file:{tmp_path}/other.db?mode=ro", tmp_path)
    with pytest.raises(sqlite3.NotSupportedError, match=r"ATTACH of .* is not supported"):
        _check_attached(f"{tmp_path}/other.db?mode=ro", tmp_path)
