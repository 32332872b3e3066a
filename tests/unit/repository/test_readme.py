"""The settings and commands of the README. system/package/test_tutorial.py runs those of `litefs_local`."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import call_command

from litefs_django.management.commands import litefs_deploy
from tests.support.machine import ROOT


def test_the_installed_app_needs_no_other_setting(tmp_path: Path) -> None:
    call_command("startproject", "readme_site", str(tmp_path))
    with (tmp_path / "readme_site/settings.py").open("a") as file:
        file.write('INSTALLED_APPS += ["litefs_django"]\n')
    variables = {"DJANGO_SETTINGS_MODULE": "readme_site.settings", "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "manage.py", "check"]
    result = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "no issues" in result.stdout


@pytest.mark.parametrize(
    ("page", "actions"),
    [
        ("README.md", ["deploy"]),
        ("docs/tutorial/three_machines.md", ["deploy", "manage", "deploy", "status"]),
    ],
)
def test_deploy_commands_parse(page: str, actions: list[str]) -> None:
    parser = litefs_deploy.Command().create_parser("manage.py", "litefs_deploy")
    lines = [it for it in (ROOT / page).read_text().splitlines() if it.startswith("python manage.py litefs_deploy")]
    parsed = [parser.parse_args(shlex.split(line, comments=True)[3:]) for line in lines]
    assert [options.subcommand for options in parsed] == actions
    assert (parsed[0].domain, len(parsed[0].machines)) == ("www.example.com", 3)
