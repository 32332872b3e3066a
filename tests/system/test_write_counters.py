from __future__ import annotations

from pathlib import Path

import pytest

from litefs_django._litefs.system import write_counters
from litefs_django._litefs.system.write_counters import WriteCounters, WriteCounts


@pytest.mark.parametrize(("words", "expected"), [(6, WriteCounts(queued=1)), (5, WriteCounts(transactions=1))])
def test_a_queued_transaction_also_counts_under_an_older_supervisor(
    tmp_path: Path, words: int, expected: WriteCounts
) -> None:
    path = tmp_path / "writes"
    path.write_bytes(bytes(8 * words))
    WriteCounters(path).record_queued()
    assert write_counters.read(path) == expected
