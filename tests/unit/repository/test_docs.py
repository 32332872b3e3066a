"""The reference in docs/ is complete."""

import re
from argparse import SUPPRESS, ArgumentParser
from dataclasses import fields

import pytest
from django.core.management import load_command_class
from django.core.management.base import BaseCommand
from django.dispatch import Signal

import litefs_django
from litefs_django import decorators, signals
from litefs_django.conf import settings as config
from litefs_django.deploy.common.configuration import DeploySettings
from tests.support.machine import ROOT
from tests.support.markdown import section

REFERENCE = ROOT / "docs" / "reference"
COMMANDS = sorted(path.stem for path in (ROOT / "litefs_django" / "management" / "commands").glob("litefs_*.py"))


def test_all_settings_are_documented() -> None:
    sections = [config.Node, config.ClusterConfig, config.LiteFSSettings]
    sections += [config.AlertsConfig, config.MetricsConfig]
    declarations = [(each.name, each.metadata.get("declaration")) for section in sections for each in fields(section)]
    keys = {declared.key or name.upper() for name, declared in declarations if declared}
    text = (REFERENCE / "settings.md").read_text()
    documented = set(re.findall(r"^(?:#+| *-) `([A-Z_]+)`(?::|$)", text, re.MULTILINE))
    assert keys - {"LITEFS_YML"} == documented - {"NODES", "METRICS", "ALERTS"}


@pytest.mark.parametrize("name", COMMANDS)
def test_all_options_of_commands_are_documented(name: str) -> None:
    def options(parser: ArgumentParser) -> set[str]:
        return {
            action.option_strings[0] for action in parser._actions if action.option_strings and action.help != SUPPRESS
        }

    text = (REFERENCE / "commands.md").read_text()
    command = load_command_class("litefs_django", name)
    added = options(command.create_parser("manage.py", name)) - options(BaseCommand().create_parser("manage.py", ""))
    assert added <= set(re.findall(r"--[a-z-]+", section(text, name)))


def test_all_deploy_settings_are_documented() -> None:
    documented = re.findall(r"^#+ `([A-Z_]+)`$", (REFERENCE / "deploy.md").read_text(), re.MULTILINE)
    assert documented == [each.name.upper() for each in fields(DeploySettings)]


def test_all_public_names_are_documented() -> None:
    names = {*litefs_django.__all__, "writes", "reads", "handles_not_primary"}
    names |= {name for name, value in vars(signals).items() if isinstance(value, Signal)}
    assert all(hasattr(decorators, name) for name in ("writes", "reads", "handles_not_primary"))
    text = (REFERENCE / "python.md").read_text()
    assert [name for name in sorted(names) if not re.search(rf"\b{name}\b", text)] == []
