"""The waits of litefs_migrate. tests/mount/commands/test_migrate.py has real nodes."""

import math
from types import SimpleNamespace

import pytest
from django.core.management import CommandError

from litefs_django.migrating import migrator


def test_a_replica_logs_its_progress_every_ten_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    """The migrations that are missing change with each of them. The clock and the migrations are fakes."""
    clock = [100.0]
    pauses = []

    def sleep(seconds: float) -> None:
        clock[0] += seconds
        pauses.append(seconds)

    reasons = iter([*(f"{count} migrations are missing." for count in range(50, 0, -1)), ""])
    monkeypatch.setattr(migrator, "time", SimpleNamespace(monotonic=lambda: clock[0], sleep=sleep))
    monkeypatch.setattr(migrator, "_failures", lambda alias: set())
    monkeypatch.setattr(migrator.Migrator, "_try_to_migrate", lambda self, database: next(reasons))
    lines: list[str] = []
    migrator.Migrator(lines.append, {})._migrate_or_wait("default", deadline=1000, timeout=900, may_promote=False)
    assert lines == [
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
    monkeypatch.setattr(migrator, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append))
    monkeypatch.setattr(migrator, "connections", {"default": SimpleNamespace(alias="default", database_file=None)})
    monkeypatch.setattr(migrator, "_failures", lambda alias: set())
    monkeypatch.setattr(migrator, "ReadConfirmation", lambda file: SimpleNamespace(find_doubt=lambda: "no primary"))
    monkeypatch.setattr(migrator.Migrator, "_migrate_if_primary", lambda self, database: "")
    with pytest.raises(CommandError, match="may be lost: no primary"):
        migrator.Migrator(lambda line: None, {})._migrate_or_wait(
            "default", deadline=90, timeout=timeout, may_promote=False
        )
    assert sum(pauses) == pytest.approx(seconds, abs=1)
