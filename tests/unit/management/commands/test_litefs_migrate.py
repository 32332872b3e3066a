"""litefs_migrate without LiteFS. tests/mount/commands/test_migrate.py has the rest."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from io import StringIO
from pathlib import Path
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from litefs_django.management.commands import litefs_migrate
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


def test_a_replica_logs_its_progress_every_ten_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    """The migrations that are missing change with each of them. The clock and the migrations are fakes."""
    clock = [100.0]
    pauses = []

    def sleep(seconds: float) -> None:
        clock[0] += seconds
        pauses.append(seconds)

    reasons = iter([*(f"{count} migrations are missing." for count in range(50, 0, -1)), ""])
    monkeypatch.setattr(litefs_migrate, "time", SimpleNamespace(monotonic=lambda: clock[0], sleep=sleep))
    monkeypatch.setattr(litefs_migrate, "_failures", lambda alias: set())
    monkeypatch.setattr(litefs_migrate.Command, "_try_to_migrate", lambda self, database: next(reasons))
    command = litefs_migrate.Command(stdout=(stdout := StringIO()))
    command.verbosity = 1
    command._migrate_or_wait("default", deadline=1000, timeout=900, may_promote=False)
    assert stdout.getvalue().splitlines() == [
        "Waiting: 50 migrations are missing.",
        "Waiting: 21 migrations are missing.",
        "Waiting: 1 migrations are missing.",
        "Database 'default' has all migrations.",
    ]
    assert (pauses[0], pauses[-1]) == (0.05, 0.5)  # writes wait until a replica has noticed a small migration


@pytest.mark.parametrize(("timeout", "seconds"), [(math.inf, 30), (90, 90)])
def test_a_node_that_stays_cut_off(monkeypatch: pytest.MonkeyPatch, timeout: float, seconds: int) -> None:
    """The clock and the node are fakes. tests/faults/test_cut_off_commands.py has real ones."""
    pauses: list[float] = []
    monkeypatch.setattr(litefs_migrate, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append))
    monkeypatch.setattr(
        litefs_migrate, "connections", {"default": SimpleNamespace(alias="default", database_file=None)}
    )
    monkeypatch.setattr(litefs_migrate, "_failures", lambda alias: set())
    monkeypatch.setattr(litefs_migrate, "Evidence", lambda file: SimpleNamespace(find_doubt=lambda: "no primary"))
    monkeypatch.setattr(litefs_migrate.Command, "_migrate_if_primary", lambda self, database: "")
    command = litefs_migrate.Command()
    command.verbosity = 0
    with pytest.raises(CommandError, match="may be lost: no primary"):
        command._migrate_or_wait("default", deadline=90, timeout=timeout, may_promote=False)
    assert sum(pauses) == pytest.approx(seconds, abs=1)
