"""LiteFS is asked for its positions only if its files have changed."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.raft.in_sync_tracker import OwnPositions
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import file_name

CHECKSUM = "ab" * 8


def store(data_path: Path, database: str, txid: int, checksum: str) -> None:
    directory = data_path / "dbs" / database / "ltx"
    directory.mkdir(parents=True, exist_ok=True)
    (directory / file_name(txid)).write_bytes(bytes.fromhex(checksum) + bytes(8))


@pytest.mark.parametrize("change", [("db", 6, CHECKSUM), ("db", 5, "cd" * 8), ("new", 1, CHECKSUM)])
def test_a_change_is_noticed(tmp_path: Path, change: tuple[str, int, str]) -> None:
    store(tmp_path, "db", 5, CHECKSUM)
    ask = Mock(return_value={"db": Position(5, CHECKSUM)})
    own = OwnPositions(tmp_path, ask)
    assert own.read() == own.read() == ask.return_value
    assert ask.call_count == 1
    store(tmp_path, *change)
    own.read()
    own.read()
    assert ask.call_count == 3, "until LiteFS has applied the file"
