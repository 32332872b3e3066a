"""The copy of the generated SECRET_KEY in the environment file."""

import stat
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.commands.key_copy import check_own_key, needs_copy, save_copy
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.deployed_secrets import DeployedSecrets
from litefs_django.deploy.packing.environment_file import readable_variables
from litefs_django.deploy.packing.git import list_ignored_and_tracked
from litefs_django.deploy.project.settings_file import SettingsFile
from tests.unit.deploy.checkout import FIRST, Checkout


def git(directory: Path, *arguments: str) -> None:
    subprocess.run(["git", *arguments], cwd=directory, check=True, capture_output=True)


def deployment_with(path: Path, name: str = "production") -> Mock:
    return Mock(project=path.parent, environment_path=path, file=SettingsFile(path.parent, name))


@pytest.mark.parametrize("has_repository", [True, False])
@pytest.mark.parametrize("name", [".env.production", "secrets [live]"])
def test_a_new_file_is_private_and_ignored(tmp_path: Path, name: str, has_repository: bool) -> None:
    if has_repository:
        git(tmp_path, "init", "--template=")
    (tmp_path / ".gitignore").write_text("media")
    (tmp_path / "media").touch()
    path = tmp_path / name
    assert save_copy(deployment_with(path), "abc")
    assert readable_variables(path) == {"SECRET_KEY": "abc"}
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert list_ignored_and_tracked(tmp_path)[0] == {path, tmp_path / "media"}


def test_an_existing_file_keeps_its_values(tmp_path: Path) -> None:
    path = tmp_path / ".env.production"
    path.write_text("TOKEN=a")
    path.chmod(0o644)
    assert save_copy(deployment_with(path), "abc")
    assert readable_variables(path) == {"TOKEN": "a", "SECRET_KEY": "abc"}
    assert stat.S_IMODE(path.stat().st_mode) == 0o640


def test_a_copy_for_another_deployment(tmp_path: Path) -> None:
    (tmp_path / "litefs_settings.py").write_text("LITEFS_DEPLOY = {}")
    path = tmp_path / "env"
    save_copy(deployment_with(path), "abc")
    check_own_key(deployment_with(path))
    with pytest.raises(DeployError, match="has the SECRET_KEY of production"):
        check_own_key(deployment_with(path, "staging"))
    path.write_text(path.read_text().replace("SECRET_KEY=abc\n", ""))
    save_copy(deployment_with(path, "staging"), "own")
    check_own_key(deployment_with(path, "staging"))


@pytest.mark.parametrize("name", [".env.production", "link"])
def test_a_file_that_git_tracks_gets_no_key(tmp_path: Path, name: str) -> None:
    git(tmp_path, "init", "--template=")
    path = tmp_path / ".env.production"
    path.touch()
    git(tmp_path, "add", path.name)
    (tmp_path / "link").symlink_to(path)
    deployment = deployment_with(tmp_path / name)
    assert not save_copy(deployment, "abc")
    assert path.read_text() == ""
    assert "only the machines have" in deployment.console.note.call_args.args[0]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, True),
        ({"environment": {"SECRET_KEY": "stand-in"}}, False),
        ({"key": "from a vault"}, False),
        ({"extras": ["backup"]}, True),
        ({"extras": ["backup"], "is_new_site": False}, False),  # a rebuild
        ({"extras": ["backup"], "is_new_site": False, "replaces_secrets": True}, True),
        ({"newest": "web1", "is_new_site": False}, True),
        ({"newest": "web1", "environment": {"TOKEN": "only on the machines"}}, False),
    ],
)
def test_when_the_key_is_copied(tmp_path: Path, changes: dict[str, object], expected: bool) -> None:
    deployment = deployment_with(tmp_path / ".env.production")
    deployment.is_new_site = changes.get("is_new_site", True)
    deployment.cluster.newest = changes.get("newest")
    checked = Mock(secret_key=changes.get("key", "stand-in"), loader=Mock(variables={"SECRET_KEY": "stand-in"}))
    checked.builder.site = Mock(environment=changes.get("environment", {}), extras=changes.get("extras", []))
    assert needs_copy(deployment, checked, replaces_secrets="replaces_secrets" in changes) is expected


def test_another_computer_needs_no_copy() -> None:
    deployed = DeployedSecrets({"SECRET_KEY": "generated", "TOKEN": "a"}, [], "generated")
    assert deployed.changed({"TOKEN": "a"}) == []
    assert deployed.losses({"TOKEN": "a"}, []) == []
    assert deployed.losses({"TOKEN": "a", "SECRET_KEY": "other"}, ["SECRET_KEY"])


@pytest.mark.slow
def test_the_first_deploy_copies_the_key(checkout: Checkout) -> None:
    path = checkout.path / ".env.production"
    assert "adds the generated SECRET_KEY" in checkout.deploy(*FIRST, "--dry-run").stdout
    assert not path.exists()
    result = checkout.deploy(*FIRST)
    assert result.has_begun
    key = readable_variables(path)["SECRET_KEY"]
    assert len(key) == 64
    assert key not in result.stdout + result.stderr


@pytest.mark.slow
def test_a_deploy_lets_git_ignore_the_owners_file(checkout: Checkout) -> None:
    (checkout.path / ".gitignore").unlink()
    checkout.add({".env.production": "SECRET_KEY=own"})
    assert not checkout.deploy(*FIRST, "--dry-run").refusal
    assert not (checkout.path / ".gitignore").exists()
    assert checkout.deploy(*FIRST).has_begun
    git(checkout.path, "check-ignore", ".env.production")
