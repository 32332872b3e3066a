"""The reader that a deploy's files call for."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.on_machine.orders import ReaderSource, read_order
from litefs_django.deploy.this_site import here


@pytest.mark.parametrize(
    ("text", "newest", "expected"),
    [
        ("", 1, ReaderSource.UNSET),
        ("mount", 1, ReaderSource.MOUNT),
        ("copy", 1, ReaderSource.COPY),
        ("none", 1, ReaderSource.FORBIDDEN),
        pytest.param("other", 1, ReaderSource.UNSET, id="a word of a later version"),
        pytest.param("mount", 2, ReaderSource.FORBIDDEN, id="an outdated machine must not read the mount"),
        pytest.param("copy", 2, ReaderSource.COPY, id="an outdated machine may read its copies"),
    ],
)
def test_the_reader_of_a_hold(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, newest: int, expected: ReaderSource
) -> None:
    for name in ("CURRENT", "GENERATION", "HOLD_READER", "HOLD_REQUESTS"):
        monkeypatch.setattr(here, name, tmp_path / name)
    here.GENERATION.write_text("1\n")
    here.HOLD_REQUESTS.touch()
    here.HOLD_READER.write_text(f"{text}\n")
    order = read_order(Mock(is_known=True, newest=newest))
    assert (order.state, order.reader) == ("held", expected)
