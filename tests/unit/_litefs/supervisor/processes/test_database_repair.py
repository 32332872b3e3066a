"""Which crashes of LiteFS count as damage. On real nodes: tests/cluster/raft/test_damage.py."""

from __future__ import annotations

from typing import Any

import pytest

from litefs_django._litefs.supervisor.processes.database_repair import DatabaseRepair


@pytest.mark.parametrize(
    ("cause", "is_damage"),
    [(b"panic: runtime error: index out of range", True), (b"fatal error: runtime: out of memory", False)],
)
def test_a_crash_while_a_database_is_opened(cause: bytes, is_damage: bool) -> None:
    unused: Any = None
    repair = DatabaseRepair(unused, unused, unused, unused)
    for line in (b'wal-sync: short wal file exists on "db"', cause, b"github.com/superfly/litefs.(*DB).Open(0xc0)"):
        repair.on_line(line)
    assert repair.has_refused is is_damage
