"""Staging gets production's data. The model has staging's machines, and a mock stands in for production."""

from pathlib import Path
from unittest.mock import MagicMock, Mock, call

import pytest

from litefs_django.deploy.commands import copying_production
from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.common.kept_copy import OF_PRODUCTION
from litefs_django.deploy.errors import DeployError
from tests.unit.deploy.model.owner import Owner, _SettingsFile
from tests.unit.deploy.model.test_interruptions import prepare
from tests.unit.deploy.model.test_subcommands import machines_at
from tests.unit.deploy.model.world import World, kept_copy

COPY = kept_copy(OF_PRODUCTION, 1)


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    monkeypatch.setattr(_SettingsFile, "name", "staging", raising=False)
    return Owner(monkeypatch, tmp_path)


@pytest.fixture
def world(owner: Owner) -> World:
    """Staging has a migration that its previous release lacks."""
    world = prepare(owner, 3, "B")
    world.disks["web3"].copies.add(COPY.as_json())  # the model sends only copies that it knows
    return world


@pytest.fixture
def production(monkeypatch: pytest.MonkeyPatch) -> Mock:
    production = MagicMock()
    production.cluster.unfinished = None
    production.locked().__exit__.return_value = False
    production.cluster.require_primary().task.return_value = COPY.name
    monkeypatch.setattr(copying_production, "SettingsFile", Mock())
    monkeypatch.setattr(Deployment, "beside", lambda *_: production)
    return production


def test_staging_keeps_its_release(owner: Owner, world: World, production: Mock) -> None:
    code, output = owner.run(world, "copy-production")
    assert (code, world.applied) == (0, ["credit"]), output
    assert (len(world.restored), {disk.current for disk in world.disks.values()}) == (2, {"B123"})
    assert production.cluster.require_primary().change.mock_calls == [call("remove_copy", COPY.name)]


def test_production_is_never_the_target(
    owner: Owner, world: World, production: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_SettingsFile, "name", "production")
    assert (owner.run(world, "copy-production")[0], world.log) == (1, [])


def test_half_changed_data_is_not_copied(owner: Owner, world: World, production: Mock) -> None:
    production.cluster.unfinished = Mock()
    assert (owner.run(world, "copy-production")[0], world.log) == (1, [])


def test_the_question_comes_first_and_names_staging(owner: Owner, world: World, production: Mock) -> None:
    owner.accepts_data_loss = False
    code, output = owner.run(world, "copy-production")
    assert (code, world.log, "Replace the data of site.test" in output) == (1, [], True)
    production.cluster.require_primary().task.assert_not_called()


def test_a_failure_leaves_no_copy_on_staging(owner: Owner, world: World, production: Mock) -> None:
    world.failing_task = "rehearse_restored"
    assert (owner.run(world, "copy-production")[0], len(world.restored)) == (1, 0)
    assert sorted(machines_at(world, "remove_copy")) == list(world.names)


def test_a_failed_download_leaves_no_copy_on_production(owner: Owner, world: World, production: Mock) -> None:
    source = production.cluster.require_primary()
    source.download.side_effect = DeployError("The disk is full.")
    assert owner.run(world, "copy-production")[0] == 1
    source.change.assert_called_once_with("remove_copy", COPY.name)
