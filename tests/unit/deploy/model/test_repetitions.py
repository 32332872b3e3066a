"""A deploy that has nothing new to say is short."""

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from litefs_django.deploy.commands.clearance import Clearance
from litefs_django.deploy.console import Console
from tests.unit.deploy.model import owner as owner_module
from tests.unit.deploy.model.owner import Owner
from tests.unit.deploy.model.test_status import with_manifest
from tests.unit.deploy.model.world import World, pack

CHECK = "(litefs_django.W115) The site has a flaw.\n\tHINT: Mend it."
OTHER_CHECK = "shop.Order: (models.W042) Another flaw."


@pytest.fixture
def warnings() -> list[str]:
    return [CHECK, OTHER_CHECK, "A flaw without an id."]


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, warnings: list[str]) -> Owner:
    """Prints the steps. The checks find the `warnings`, and the site has no backup."""
    owner = Owner(monkeypatch, tmp_path)
    check = owner._check

    def check_with_warnings(deployment, *arguments):
        found = check(deployment, *arguments)
        clearance = Clearance(deployment)
        clearance.warnings, clearance.next_runs = warnings, {"clearsessions daily": "It runs next tonight."}
        found.report = clearance.report
        return found

    monkeypatch.setattr(owner, "_check", check_with_warnings)
    monkeypatch.setattr(Console, "step", lambda console, title: nullcontext(console.note(title)))
    # With the same fingerprint, no node restarts.
    monkeypatch.setattr(
        owner_module, "pack", lambda *arguments: replace(pack(*arguments), fingerprint="A123", has_backup=False)
    )
    with_manifest(monkeypatch, has_backup=False)
    return owner


def test_known_warnings_take_one_line(owner: Owner, warnings: list[str]) -> None:
    world = World(3)
    first = owner.run(world, "B")[1]
    assert all(text in first for text in [*warnings, "runs next", "has no backup"])
    *steps, known, verdict = owner.run(world, "C")[1].splitlines()
    assert (known, verdict) == ("4 known warnings (W115, models.W042, no backup). To read them, add -v 2.", "Healthy.")
    # The name of the site and the step of the checks make two more.
    assert len(steps) + 4 <= 10
    assert not any("flaw" in line or "runs next" in line for line in steps)

    owner.verbosity = 2
    assert all(text in owner.run(world, "C")[1] for text in warnings)


def test_a_warning_is_new_until_a_deploy_has_finished_with_it(owner: Owner, warnings: list[str]) -> None:
    world = World(3)
    assert owner.run(world, "F")[0] == 1
    assert CHECK in owner.run(world, "N")[1]
    owner.run(world, "rollback")
    warnings[1] += " It has grown."
    output = owner.run(world, "N")[1]
    assert (CHECK in output, warnings[1] in output) == (False, True)

    warnings.remove(CHECK)
    owner.run(world, "N")
    warnings.append(CHECK)
    assert CHECK in owner.run(world, "N")[1]
