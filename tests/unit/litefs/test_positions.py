"""The format of positions.

Their comparison: tests/unit/cluster/raft/rules/test_in_sync.py and tests/unit/cluster/election/test_candidacy.py.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.litefs.positions import Position

CHECKSUM = "8f2a60e1c0d3b4a5"


@given(st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1))
def test_position_format(txid: int, checksum: int) -> None:
    text = f"{txid:016x}/{checksum:016x}"
    assert Position.parse(text + "\n") == Position(txid, f"{checksum:016x}")
    assert str(Position.parse(text)) == text


@pytest.mark.parametrize(
    "text", ["", "1/2", f"{0:016x}", f"{0:016x}/", f"{0:015x}/{CHECKSUM}", f"{'x' * 16}/{CHECKSUM}"]
)
def test_invalid_positions(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not a LiteFS position|invalid literal"):
        Position.parse(text)


def test_positions_are_ordered() -> None:
    assert Position(9, CHECKSUM) < Position(10, CHECKSUM)
