"""The list of `litefs_deploy releases`, and the commit that it gives a release."""

import re
from pathlib import Path

import pytest

from litefs_django.data.moments import format_moment
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_advice import reinstall
from tests.unit.deploy.model.test_interruptions import RESTORE, VANISHES, prepare
from tests.unit.deploy.model.test_status import with_manifest
from tests.unit.deploy.model.world import World, code_of


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Owner:
    return Owner(monkeypatch, tmp_path)


def rows(owner: Owner, world: World) -> list[list[str]]:
    code, output = owner.run(world, "releases")
    assert (code, world.log) == (0, ["the last checks"])
    return [re.split("  +", line) for line in output.splitlines()[1:]]


def listed(owner: Owner, world: World) -> list[str]:
    """Return the command, the version of the code, the outcome and the commit of each line."""
    return [" ".join([action, code_of(id), *rest]) for _, action, id, *rest in rows(owner, world)]


def test_releases_from_before_the_list(owner: Owner) -> None:
    assert listed(owner, World(3)) == ["deploy A current", "deploy Z served"]


def test_each_outcome(owner: Owner) -> None:
    world = prepare(owner, 3, "N")
    owner.run(world, "F")
    owner.now = 86400
    owner.run(world, "B")
    assert rows(owner, world)[0][0] == format_moment(86400)
    owner.run(world, RESTORE)
    assert listed(owner, world)[:5] == [
        "restore N current nnnnnnn",
        "deploy B served bbbbbbb",
        "rollback N served nnnnnnn",
        "deploy F failed fffffff",
        "deploy N served nnnnnnn",
    ]


def test_a_repeated_deploy_has_one_line(owner: Owner) -> None:
    owner.run(whole := World(3), "N")
    world = World(3)
    world.fault, world.fault_at = VANISHES, whole.log.index("web1 configure")
    owner.run(world, "N")
    assert listed(owner, world) == ["deploy N unfinished nnnnnnn", "deploy A current", "deploy Z served"]
    for _ in range(2):
        owner.run(world, "N")
        assert listed(owner, world) == ["deploy N current nnnnnnn", "deploy A served"]


def test_a_new_commit_of_the_same_files_counts(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    """As after `git revert`. Otherwise, a checkout without the revert would seem to have the running commit."""
    with_manifest(monkeypatch, packed_at=1, commit="1" * 40)
    world = prepare(owner, 3, "N")
    world.cut_power("web1")
    owner.commit, owner.now = "2" * 40, 1
    owner.run(world, "N")
    world.power_on("web1")
    assert "(commit 2222222)." in owner.run(world, "status")[1].splitlines()[0]


def test_the_list_survives_changes_of_the_machines(owner: Owner) -> None:
    world = prepare(owner, 4, "N", "remove web4")
    owner.run(reinstall(world, "web1"), "replace web1")
    world.cut_power("web2")
    world.cut_power("web3")
    assert "deploy" in owner.run(world, "releases")[1]
    world.power_on("web2")
    world.power_on("web3")
    assert listed(owner, world)[:3] == [
        "replace N current nnnnnnn",
        "remove N served nnnnnnn",
        "deploy N served nnnnnnn",
    ]


def test_a_rollback_keeps_the_commit(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a removal, its release gets another id. One from before the list has only its manifest."""
    with_manifest(monkeypatch, commit="1" * 40)
    assert listed(owner, prepare(owner, 4, "N", "B", "remove web4", "rollback"))[0] == "rollback N current nnnnnnn"
    assert listed(owner, prepare(owner, 3, "N", "rollback"))[0] == "rollback A current 1111111"


def test_the_list_is_bounded(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("litefs_django.deploy.rollout.history._MAX_ENTRIES", 2)
    world = World(1)
    for number in range(5):
        owner.commit = str(number)
        owner.run(world, "N")
    assert listed(owner, world) == ["deploy N current 4", "deploy N served 3", "deploy N served 2", "deploy A served"]
