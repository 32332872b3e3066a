"""The refusals of `remove`."""

from pathlib import Path

import pytest

from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_interruptions import prepare


def test_a_removal_that_cannot_begin_changes_nothing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    owner = Owner(monkeypatch, tmp_path)
    world = prepare(owner, 3, "stop web1")
    code, output = owner.run(world, "remove web2 web3")
    assert (code, world.log) == (1, [])
    assert output.endswith("No remaining node that runs can be the primary.")
