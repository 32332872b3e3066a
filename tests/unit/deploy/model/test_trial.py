"""What stops a deploy before any machine has switched, and a first deploy that fails afterwards."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.public_side import PublicSide
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_advice import reinstall
from tests.unit.deploy.model.test_interruptions import DIES, RESTORE, advice, power_on, prepare
from tests.unit.deploy.model.test_subcommands import serving
from tests.unit.deploy.model.world import World


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def assert_refused(owner: Owner, world: World, code: str) -> str:
    """Deploy this version of the code, and check that the site stays as it is. Return the output."""
    before = world.outcome(world.names)
    exit_code, output = owner.run(world, code)
    assert (exit_code, world.outcome(world.names), advice(owner, world)) == (1, before, None)
    return output


@pytest.mark.parametrize(("task", "code"), [("trial", "N"), ("rehearse", "B")])
def test_a_release_fails_on_the_machines(owner: Owner, task: str, code: str) -> None:
    world = World(3)
    world.failing_task = task
    assert f"{task} fails" in assert_refused(owner, world, code)


@pytest.mark.parametrize(("task", "code"), [("trial", "N"), ("rehearse", "B")])
def test_the_page_has_a_new_flaw(owner: Owner, monkeypatch: pytest.MonkeyPatch, task: str, code: str) -> None:
    monkeypatch.setattr(PublicSide, "visit", Mock(return_value=Mock(flaws={}, refusals={}, is_down=False)))
    monkeypatch.setattr("litefs_django.deploy.machines.health.public_address", lambda machine, domain: None)
    world = World(3)
    world.results[task] = {"flaws": {"no.css": "no.css is missing"}}
    assert "no.css is missing" in assert_refused(owner, world, code)


def test_only_the_primary_visits_the_admin(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(3)
    monkeypatch.setattr(world, "task", task := Mock(wraps=world.task))
    owner.run(world, "N")
    trials = [call.args for call in task.call_args_list if call.args[2] == "trial"]
    assert [name for name, _, _, arguments in trials if arguments["visits_admin"]] == ["web1"]


def test_a_release_lacks_an_applied_migration(owner: Owner) -> None:
    world = prepare(owner, 3, "B")
    world.results["trial"] = {"has_later_migrations": True}
    world.results["plan_way_back"] = {"names": ["credit.0002_heading"]}
    assert "credit.0002_heading" in assert_refused(owner, world, "C")


def test_a_restore_has_replaced_only_one_database(owner: Owner) -> None:
    owner.run(whole := World(3), RESTORE)
    world = World(3)
    world.fault, world.fault_at = DIES[0], whole.log.index("web1 import second")
    owner.run(world, RESTORE)
    power_on(world)
    assert owner.run(world, "N")[0] == 1
    assert (world.restored, serving(world), advice(owner, world)) == ({"first"}, {}, RESTORE)


def test_migrations_without_a_way_back(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(3)
    world.results["rehearse"] = world.results["plan_way_back"] = {"obstacles": ["credit has no reverse"]}
    with monkeypatch.context() as declining:
        declining.setattr(Console, "confirm", Mock(side_effect=DeployError("Canceled.")))
        assert "credit has no reverse" in assert_refused(owner, world, "B")
    assert owner.run(world, "B")[0] == 0
    assert "credit has no reverse" in assert_refused(owner, world, "rollback")


def test_a_first_deploy_fails_until_its_page_works(owner: Owner) -> None:
    world = reinstall(World(1), "web1")
    world.broken_pages = {"A"}
    for _ in range(2):
        code, output = owner.run(world, "A")
        assert code == 1
        assert "500" in output
    assert owner.run(world, "N")[0] == 0
    assert serving(world) == {"web1": "N"}
