"""The reference in docs/ is complete, and quotes the messages of the code."""

import ast
import re
from argparse import SUPPRESS, ArgumentParser
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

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
# Messages of SQLite, LiteFS, FUSE and systemd.
OTHER_MESSAGES = {
    "A dependency job for mysite.service failed",
    "Transport endpoint is not connected",
    "attempt to write a readonly database",
    "could not determine username",
    "disk I/O error",
    "fuse device not found",
    "fusermount: exit status 1",
    "locking protocol",
    "no such function: GREATEST",
    "state change recovery error",
    'table "..." already exists',
}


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


def test_troubleshooting_quotes_real_messages() -> None:
    """A message that begins a list item, or the title of an error page, is as in the code, with "..." for values."""
    messages = [text for path in (ROOT / "litefs_django").rglob("*.py") for text in _texts(path)]
    page = (ROOT / "docs" / "troubleshooting.md").read_text().replace("\n  ", " ")
    starts = re.findall(r"^(?:-|###?|\| \d+ \|) ((?:`[^`]+`(?:, )?)+)", page, re.MULTILINE)
    quoted = {quote for start in starts for quote in re.findall(r"`(.+?)`", start)} - OTHER_MESSAGES
    assert len(quoted) > 60
    unknown = {
        quote for quote in quoted for part in quote.split("...") if not any(part.strip() in text for text in messages)
    }
    assert unknown == set()


def _texts(path: Path) -> Iterator[str]:
    """Yield the strings of a module, without the values in f-strings, and the names of its classes."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield re.sub(r"%(\w|\.\w+)", "", node.value)
        elif isinstance(node, ast.JoinedStr):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else " " for part in node.values)
        elif isinstance(node, ast.ClassDef):
            yield node.name
