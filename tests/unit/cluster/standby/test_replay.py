"""Which transactions of the spool a node applies before it takes over. tests/faults/test_power_cuts.py uses LiteFS."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.standby import safekeeping
from litefs_django.cluster.standby.spool import Spool, Transaction
from litefs_django.litefs.positions import Position
from tests.unit.cluster.replication.frames import ltx

CHECKSUM = "a" * 16


@pytest.mark.parametrize(
    ("applied", "target", "replayed"),
    [
        pytest.param(Position(5, CHECKSUM), 8, [6, 7, 8], id="all are lost"),
        pytest.param(Position(7, CHECKSUM), 8, [8], id="some are applied"),
        pytest.param(Position(8, CHECKSUM), 8, [], id="all are applied"),
        pytest.param(Position(5, CHECKSUM), 7, [6, 7], id="the last is beyond the target"),
        pytest.param(Position(4, CHECKSUM), 8, [], id="a gap"),
        pytest.param(Position(5, "b" * 16), 8, [], id="another history"),
    ],
)
def test_replay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, applied: Position, target: int, replayed: list[int]
) -> None:
    files: list[bytes] = []

    def apply_files(url: str, readers_file: object, database: str, contents: Sequence[bytes], until: float) -> int:
        files.extend(contents)
        return len(contents)

    monkeypatch.setattr(safekeeping, "apply_files", apply_files)
    readers_file: Any = None
    with closing(Spool(tmp_path)) as spool:
        spool.clear("s/1")
        spool.append([Transaction("db", Position(txid, CHECKSUM), ltx(txid, CHECKSUM, 100)) for txid in (6, 7, 8)])
        has_replayed = safekeeping.replay(spool, "", readers_file, {"db": applied}, {"db": Position(target, CHECKSUM)})
    assert files == [ltx(txid, CHECKSUM, 100) for txid in replayed]
    assert has_replayed == bool(replayed)
