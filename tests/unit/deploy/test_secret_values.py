"""The keys that two releases accept, and the values in an environment file that is written again."""

import itertools
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.packing import environment_file
from litefs_django.deploy.rollout.old_secrets import OldSecrets
from tests.support.machine import ROOT


def run_with_settings(directory: Path, settings: str, words: Sequence[str]) -> str:
    """Run a command as a machine would for a release with these settings."""
    (directory / "site_settings.py").write_text(settings)
    variables = {"DJANGO_SETTINGS_MODULE": "site_settings", "PYTHONPATH": f"{ROOT}:{directory}"}
    command = [sys.executable if word == "python" else word for word in words]
    ended = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=60)
    if ended.returncode:
        raise DeployError(ended.stderr)
    return ended.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("earlier", "differs"),
    [
        ("SECRET_KEY = 'generated'", True),
        ("SECRET_KEY = 'new'; SECRET_KEY_FALLBACKS = ['leaked']", True),
        ("SECRET_KEY = 'new'", False),
        ("1 / 0", False),
    ],
)
def test_a_key_that_is_in_no_variable(tmp_path: Path, earlier: str, differs: bool) -> None:
    def ask(function: str, release: str, *words: str) -> str:
        (tmp_path / release).mkdir()
        return run_with_settings(tmp_path / release, "SECRET_KEY = 'new'" if release == "b" else earlier, words)

    assert OldSecrets.find(cluster_with(ask, "a", "b"), "b", "a").has_other_key == differs


def cluster_with(ask: Callable[..., str], *releases: str) -> Mock:
    machine = Mock(facts=Facts(releases=releases), ask=ask)
    machine.read_release.return_value.variables = ["SECRET_KEY", "KEPT", "TOKEN"]
    return Mock(machines=[machine], environment=Environment({"KEPT": ""}))


def test_settings_that_hang_and_a_lost_release_stop_no_rollback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ask(function: str, release: str, *words: str) -> str:
        return run_with_settings(tmp_path, "import signal; signal.pause()", words)

    monkeypatch.setattr("litefs_django.deploy.machines.deployed_secrets._SETTINGS_TIMEOUT", 0.01)
    assert OldSecrets.find(cluster_with(ask, "a"), "b", "a").lacking == ["TOKEN"]


def test_each_value_returns_exactly(tmp_path: Path) -> None:
    texts = ["".join(each) for each in itertools.product(["", *"é '\"\\#\n", "${A}", "\\r"], repeat=2)]
    texts = [*texts, *(f"a{text}b" for text in texts)]
    variables: dict[str, str] = {}
    for number, (text, quote) in enumerate(itertools.product(texts, ["", "'", '"'])):
        (tmp_path / "lost").write_text(f"V{number}={quote}{text}{quote}\n", "utf-8")
        variables |= environment_file.readable_variables(tmp_path / "lost")
    assert len(variables) > 300
    deployed = environment_file.from_shell(environment_file.as_shell(variables))
    environment_file.create_environment_file(tmp_path / "new/env", deployed, tmp_path, print)
    environment_file.check_environment_file(tmp_path / "new/env", deployed)
    assert environment_file.readable_variables(tmp_path / "new/env") == variables


def test_git_ignores_a_new_file(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    environment_file.create_environment_file(tmp_path / "env", {"A": "b"}, tmp_path, print)
    subprocess.run(["git", "check-ignore", "env"], cwd=tmp_path, check=True)
