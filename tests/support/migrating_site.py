"""A project on two plain SQLite files, whose migrations a test writes."""

import json
import os
import pickle
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from textwrap import dedent
from typing import Any

from tests.support.fork_server import FORKED
from tests.support.machine import ROOT

_SETTINGS = """
from pathlib import Path
SECRET_KEY, LITEFS = "k", {"ENABLED": False}
INSTALLED_APPS = ["litefs_django", "shop", "blog", *%r]
DATABASES = {
    alias: {
        "ENGINE": "litefs_django.db.backends.sqlite3",
        "NAME": str(Path(__file__).with_name(f"{alias}.sqlite3")),
        "OPTIONS": {"init_command": "PRAGMA synchronous = OFF"},
    }
    for alias in %r
}
"""
# litefs_export needs LiteFS, so the copy of the databases is a fake.
_PRELUDE = """
import json, os, pathlib, pickle, sys, django
from django.core.management import call_command
from django.db import connections
from litefs_django.deploy.on_machine import copies, tasks
def export(directory):
    directory.mkdir(exist_ok=True)
    (directory / "copy").touch()
copies.export = export
sys.dont_write_bytecode = True  # a test rewrites a migration within a second
def keep_each_commit():
    states = []
    def keep(sql):
        if (state := {file.name: file.read_bytes() for file in pathlib.Path().glob("*.sqlite3")}) not in states:
            states.append(state)
            pathlib.Path("states").write_bytes(pickle.dumps(states))
    for each in connections.all():
        each.ensure_connection()
        each.connection.set_trace_callback(keep)
"""
ITEM = """m.CreateModel("Item", [("id", models.AutoField(primary_key=True)), ("price", models.IntegerField())]),
    m.RunSQL("INSERT INTO shop_item (price) VALUES (5)", "")"""
TIMES_100 = 'm.RunSQL("UPDATE shop_item SET price = price * 100", "UPDATE shop_item SET price = price / 100")'


def doubt_about(operation: int) -> str:
    """Return the part of a refusal that names an operation with an unknown result."""
    return f"perhaps some or all of operation {operation}"


class MigratingSite:
    def __init__(self, path: Path, *, has_auth: bool = False, aliases: tuple[str, ...] = ("default",)) -> None:
        self.path = path
        contrib = ["django.contrib.auth", "django.contrib.contenttypes"] if has_auth else []
        (path / "site_settings.py").write_text(_SETTINGS % (contrib, aliases))
        for app in ("shop", "blog"):
            (path / app / "migrations").mkdir(parents=True)
            for name in ("__init__.py", "models.py", "migrations/__init__.py"):
                (path / app / name).touch()

    def write(self, name: str, operations: str, *after: str, code: str = "", **attributes: object) -> Path:
        """Write the migration "APP.NAME", which depends on those in `after`."""
        attributes["dependencies"] = [tuple(each.split(".")) for each in after]
        lines = ["from django.db import migrations as m, models", dedent(code), "class Migration(m.Migration):"]
        lines += [f"    {key} = {value!r}" for key, value in attributes.items()]
        file = self.path / f"{name.replace('.', '/migrations/')}.py"
        file.write_text("\n".join([*lines, f"    operations = [{operations}]\n"]))
        return file

    def run(self, code: str) -> subprocess.CompletedProcess[str]:
        variables = {"DJANGO_SETTINGS_MODULE": "site_settings", "PYTHONPATH": f"{ROOT}:{self.path}"}
        environment = os.environ | FORKED | variables
        command = [sys.executable, "-m", "django", "shell", "-v0", "-c", f"exec({_PRELUDE + dedent(code)!r}, {{}})"]
        return subprocess.run(command, env=environment, cwd=self.path, capture_output=True, text=True, timeout=60)

    def value(self, expression: str) -> Any:
        ended = self.run(f"print(json.dumps({expression}))")
        assert ended.returncode == 0, ended.stderr
        return json.loads(ended.stdout)

    def manage(self, *arguments: str) -> None:
        """Run a command that must succeed."""
        ended = self.run(f"call_command(*{arguments!r})")
        assert ended.returncode == 0, ended.stderr

    def manage_and_fail(self, *arguments: str) -> str:
        """Run a command that must fail. Return its error."""
        ended = self.run(f"call_command(*{arguments!r})")
        assert ended.returncode != 0, "The command has succeeded."
        return ended.stderr

    def migrate(self) -> None:
        self.manage("litefs_migrate")

    def migrate_and_fail(self) -> str:
        return self.manage_and_fail("litefs_migrate")

    def sql(self, text: str, alias: str = "default") -> list[Any]:
        """Return the first column."""
        with closing(sqlite3.connect(self.path / f"{alias}.sqlite3", isolation_level=None)) as connection:
            return [row[0] for row in connection.execute(text)]

    @property
    def price(self) -> int:
        return int(self.sql("SELECT price FROM shop_item")[0])

    def interruptions(self) -> Iterator[int]:
        """Restore each state that a kill could have left since `keep_each_commit()`, and yield its number.

        A small transaction changes the file only in its commit.
        """
        for number, state in enumerate(pickle.loads((self.path / "states").read_bytes()), 1):
            for name, data in state.items():
                (self.path / name).write_bytes(data)
            yield number
