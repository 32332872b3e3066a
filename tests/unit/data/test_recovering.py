"""Signals and waits in litefs_recover. The downloads are fakes: a real signal rarely comes after their last report."""

import signal
from io import StringIO
from pathlib import Path
from unittest.mock import Mock

import pytest
from django.core.management.base import OutputWrapper
from django.db import OperationalError

from litefs_django.data import recovering
from litefs_django.data.output import Output
from tests.support.plain import make_file


@pytest.mark.parametrize("step", ["backup.restore.restore", "db.used_ids.from_backup.carry_over_newest"])
def test_a_signal_at_the_end_of_a_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    def download(store: object, path: Path, *args: object, **kwargs: object) -> Mock:
        make_file(path, "a")
        return Mock(is_newest=False, end=Mock(time=0))

    def interrupted(*args: object, **kwargs: object) -> Mock:
        signal.raise_signal(signal.SIGTERM)
        return Mock(end=Mock(time=0))

    monkeypatch.setattr("litefs_django.backup.restore.restore", download)
    monkeypatch.setattr(f"litefs_django.{step}", interrupted)
    monkeypatch.setattr(recovering, "_has_tables", lambda database: True)
    (tmp_path / "db.sqlite3").mkdir()
    output = Output(OutputWrapper(StringIO()), OutputWrapper(StringIO()), verbosity=0)
    recovery = recovering._Recovery(Mock(data_path=tmp_path), tmp_path.as_uri(), None, {}, output)
    with pytest.raises(KeyboardInterrupt):
        recovery._restore(Mock(database_file=Mock(path=Path("db.sqlite3"))))


def test_a_wait_for_the_database_names_its_reason(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    down = OperationalError("LiteFS is down.")
    monkeypatch.setattr("litefs_django.data.copying.database_size", Mock(side_effect=[down, down, 4096]))
    monkeypatch.setattr(recovering, "_PAUSE", 0)
    assert recovering._has_tables(Mock(database_file=Mock(path=Path("db.sqlite3"))))
    assert caplog.messages == ["Waiting until db.sqlite3 can be read: LiteFS is down."]
