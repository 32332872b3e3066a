"""litefs_migrate without LiteFS. tests/mount/commands/test_migrate.py has the rest."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from tests.support.machine import ROOT


@pytest.mark.slow
def test_without_litefs_it_is_migrate(tmp_path: Path) -> None:
    environment = {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "tests.support.project.settings",
        "LITEFS_TEST_LITEFS": json.dumps({"ENABLED": False}),
        "LITEFS_TEST_SETTINGS": json.dumps({"DATABASE": {"NAME": str(tmp_path / "db.sqlite3")}}),
    }

    def litefs_migrate(*arguments: str) -> int:
        command = [sys.executable, "-m", "django", "litefs_migrate", *arguments]
        return subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, timeout=60, check=False
        ).returncode

    assert [litefs_migrate("--check"), litefs_migrate(), litefs_migrate("--check")] == [1, 0, 0]


def test_invalid_settings() -> None:
    with override_settings(LITEFS={"MOUNT_PTAH": "/x"}), pytest.raises(CommandError, match="Did you mean 'MOUNT_PATH'"):
        call_command("litefs_migrate")
