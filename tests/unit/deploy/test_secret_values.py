"""The keys that two releases accept, and the values in an environment file that is written again."""

from __future__ import annotations

import itertools
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.packing import environment_file
from litefs_django.deploy.rollout.old_secrets import OldSecrets


@pytest.mark.parametrize(
    ("earlier", "returning"),
    [
        ("SECRET_KEY='generated'", ["SECRET_KEY"]),
        ("SECRET_KEY='new', SECRET_KEY_FALLBACKS=['leaked']", ["SECRET_KEY_FALLBACKS"]),
        ("SECRET_KEY='new'", []),
        ("1 / 0", ["APP_SECRET"]),
    ],
)
def test_a_key_that_is_in_no_variable(earlier: str, returning: list[str]) -> None:
    def ask(function: str, release: str, *words: str) -> str:
        if function == "release_file":
            return "export APP_SECRET=new" if release == "b" else ""
        values = "SECRET_KEY='new'" if release == "b" else earlier
        code = f"from django.conf import settings; settings.configure({values})\n{words[-1]}"
        ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
        if ended.returncode:
            raise DeployError(ended.stderr)
        return ended.stdout

    cluster = Mock(machines=[Mock(facts=Facts(stored=["a", "b"]), ask=ask)])
    assert OldSecrets.find(cluster, "b", "a").returning == returning


def test_settings_that_hang_and_a_lost_release_stop_no_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    def ask(function: str, release: str, *words: str) -> str:
        if function == "release_file":
            return "export TOKEN=old"
        command = [sys.executable if word == "python" else word for word in words[:-1]]
        ended = subprocess.run([*command, "import signal; signal.pause()"], timeout=10)
        raise DeployError(f"exit code {ended.returncode}")

    monkeypatch.setattr("litefs_django.deploy.rollout.old_secrets._SETTINGS_TIMEOUT", 0.01)
    cluster = Mock(machines=[Mock(facts=Facts(stored=["a"]), ask=ask)])
    assert OldSecrets.find(cluster, "b", "a").returning == ["TOKEN"]


def test_each_value_returns_exactly(tmp_path: Path) -> None:
    texts = ["".join(each) for each in itertools.product(["", *"é '\"\\#\n", "${A}"], repeat=2)]
    texts = [*texts, *(f"a{text}b" for text in texts)]
    variables: dict[str, str] = {}
    for number, (text, quote) in enumerate(itertools.product(texts, ["", "'", '"'])):
        (tmp_path / "lost").write_text(f"V{number}={quote}{text}{quote}\n", "utf-8")
        variables |= environment_file.readable_variables(tmp_path / "lost")
    assert len(variables) > 300
    deployed = environment_file.from_shell(environment_file.as_shell(variables))
    environment_file.create_environment_file(tmp_path / "new/env", deployed)
    assert environment_file.read_environment_file(tmp_path / "new/env", deployed) == variables


def test_no_file_is_written_that_git_would_commit(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    with pytest.raises(DeployError, match="git does not ignore"):
        environment_file.create_environment_file(tmp_path / "env", {"A": "b"})
    assert not (tmp_path / "env").exists()
