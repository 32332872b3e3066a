"""An app with any number of migrations, each of which rebuilds tables of the ledger."""

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

from django.db import migrations, models

from tests.support.project.ledger import SMALL_TABLES

APP = "ledger"

last_steps: list[Callable[[], None]] = []  # they run in each migration, just before its commit

_MODELS = [table.removeprefix(f"{APP}_") for table in SMALL_TABLES]


def create_app(directory: Path) -> None:
    package = directory / APP / "migrations"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package.parent / "__init__.py").touch()


def add_migration(directory: Path) -> None:
    package = directory / APP / "migrations"
    number = len(list(package.glob("step*.py")))
    (package / f"step{number}.py").write_text(f"from {__name__} import build\n\nMigration = build({number})\n")


def build(number: int) -> type[migrations.Migration]:
    chance = random.Random(number)
    operations: list[Any] = []
    if not number:
        existing = [migrations.CreateModel(model, _fields()) for model in _MODELS]
        operations.append(migrations.SeparateDatabaseAndState(state_operations=existing))
    for model in chance.sample(_MODELS, chance.randint(1, len(_MODELS))):
        operations.append(migrations.AlterField(model, "home", models.CharField(max_length=100 + number)))
    operations.append(migrations.RunPython(_run_last_steps))
    dependencies = [(APP, f"step{number - 1}")] if number else []
    return type("Migration", (migrations.Migration,), {"dependencies": dependencies, "operations": operations})


def _fields() -> list[tuple[str, Any]]:
    return [
        ("id", models.IntegerField(primary_key=True)),
        ("home", models.TextField()),
        ("edition", models.IntegerField()),
        ("amount", models.IntegerField()),
        ("content", models.BinaryField()),
        ("checksum", models.IntegerField()),
    ]


def _run_last_steps(apps: object, editor: object) -> None:
    for step in last_steps:
        step()
