"""`litefs_backups --take-over` on a fake primary. With a real one: tests/cluster/backup/test_accidents.py."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command

from litefs_django.data import backups
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.management.commands import litefs_backups


@pytest.mark.parametrize("error", [KeyboardInterrupt, OSError])
def test_an_error_after_the_first_permit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[BaseException]
) -> None:
    settings = SimpleNamespace(data_path=tmp_path, mount_path=tmp_path)
    (tmp_path / "db.sqlite3").mkdir()
    wait = Mock(side_effect=error)
    monkeypatch.setattr(litefs_backups, "find_url", lambda url: tmp_path.as_uri())
    monkeypatch.setattr(backups, "require_supervised_settings", lambda: settings)
    monkeypatch.setattr(backups, "_wait_until_used", wait)
    monkeypatch.setattr(LiteFSMount, "is_primary", lambda mount, file: True)
    with pytest.raises(CommandError, match=r"Some backups may have been taken over\. See litefs_status\.$"):
        call_command("litefs_backups", "db.sqlite3", "--take-over")
    (record,) = wait.call_args.args
    assert record.permit() is None
