"""The settings and commands of the README. system/package/test_tutorial.py runs those of `litefs_local`."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import call_command

from litefs_django.management.commands import litefs_deploy
from tests.support.machine import ROOT, SECRET
from tests.support.markdown import code_blocks

README = (ROOT / "README.md").read_text()
SETTINGS = "".join(block.text for block in code_blocks(README) if block.language == "python")


def check(directory: Path, settings: str, **variables: str) -> str:
    """Return the output of `manage.py check` in a new project whose settings end with these lines."""
    call_command("startproject", "readme_site", str(directory))
    with (directory / "readme_site/settings.py").open("a") as file:
        file.write(settings)
    variables |= {"DJANGO_SETTINGS_MODULE": "readme_site.settings", "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "manage.py", "check"]
    result = subprocess.run(command, cwd=directory, env=os.environ | variables, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return " ".join((result.stdout + result.stderr).split())


def test_settings_in_development(tmp_path: Path) -> None:
    assert "no issues" in check(tmp_path, SETTINGS)


def test_settings_on_a_node(tmp_path: Path) -> None:
    assert "no issues" in check(tmp_path, f"DEBUG = False\n{SETTINGS}", NODE="web1", LITEFS_SECRET=SECRET)


@pytest.mark.parametrize(
    ("page", "actions"),
    [
        ("README.md", ["deploy", "deploy", "manage", "rollback"]),
        ("docs/tutorial/three_machines.md", ["deploy", "manage", "deploy", "status"]),
    ],
)
def test_deploy_commands_parse(page: str, actions: list[str]) -> None:
    parser = litefs_deploy.Command().create_parser("manage.py", "litefs_deploy")
    lines = [it for it in (ROOT / page).read_text().splitlines() if it.startswith("python manage.py litefs_deploy")]
    parsed = [parser.parse_args(shlex.split(line, comments=True)[3:]) for line in lines]
    assert [options.subcommand for options in parsed] == actions
    assert (parsed[0].domain, len(parsed[0].machines)) == ("www.example.com", 3)
