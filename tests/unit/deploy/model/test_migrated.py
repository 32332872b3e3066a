"""The machines whose server may start without litefs_migrate."""

from pathlib import Path

import pytest

from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.world import World


@pytest.mark.parametrize(("line", "names"), [("N", ["web2", "web3"]), ("B --keep-serving", []), ("rollback", [])])
def test_only_replicas_with_all_migrations(
    line: str, names: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(3)
    assert Owner(monkeypatch, tmp_path).run(world, line)[1].endswith("Healthy.")
    assert [step.split()[0] for step in world.log if step.endswith("switch_migrated")] == names
