from typing import Any

import pytest
from django.db import migrations, models
from django.db.migrations.operations.base import Operation

from litefs_django.deploy.on_machine.migrations import are_additions, deletes_data, obstacles


def migration(*operations: Operation) -> migrations.Migration:
    made = migrations.Migration("0002", "shop")
    made.operations = list(operations)
    return made


@pytest.mark.parametrize(
    ("operation", "way_back"),
    [
        (migrations.CreateModel("a", []), "keep"),
        (migrations.AddField("a", "b", models.TextField(null=True)), "keep"),
        (migrations.AddField("a", "b", models.TextField(db_default="")), "keep"),
        (migrations.SeparateDatabaseAndState(state_operations=[migrations.RemoveField("a", "b")]), "keep"),
        (migrations.AddField("a", "b", models.TextField(default="")), "unapply"),
        (migrations.RenameField("a", "b", "c"), "unapply"),
        (migrations.RunSQL("a", "b"), "unapply"),
        (migrations.RunSQL("a"), "none"),
        (migrations.RemoveField("a", "b"), "none"),
        (migrations.SeparateDatabaseAndState([migrations.DeleteModel("a")]), "none"),
    ],
)
def test_way_back(operation: Operation, way_back: str) -> None:
    later = [migration(operation)]
    assert ("none" if obstacles(later) else "keep" if are_additions(later) else "unapply") == way_back


@pytest.mark.parametrize(
    ("field", "is_addition"),
    [
        (models.CharField("Title", max_length=9, unique=True, choices=[("a", "A")], default="a"), True),
        (models.CharField(max_length=150, unique=True, db_column="title"), False),
        (models.CharField(max_length=150, unique=True, null=True), False),
        (models.IntegerField(unique=True), False),
    ],
)
def test_changed_field(field: models.CharField[str, str], is_addition: bool) -> None:
    changing = migrations.Migration("0012_alter_user_first_name_max_length", "auth")
    changing.operations = [migrations.AlterField("Group", "name", field)]
    assert are_additions([changing]) == is_addition


def test_only_an_app_with_tables_loses_data() -> None:
    removal = migration(migrations.RemoveField("a", "b"))
    assert deletes_data(removal, [("shop", "0001")])
    assert not deletes_data(removal, [("auth", "0001")])


@pytest.mark.parametrize(
    ("sql", "is_loss"),
    [
        ("drop table a", True),
        ('-- unused\nALTER TABLE "a" DROP COLUMN "b";', True),
        (["CREATE TABLE b (c)", ("DELETE FROM a WHERE b = %s", [1])], True),
        ("DROP INDEX a; INSERT INTO a VALUES ('; DROP TABLE a')", False),
        ("CREATE TRIGGER t AFTER DELETE ON a BEGIN SELECT 1; DELETE FROM b; END", False),
        (migrations.RunSQL.noop, False),
    ],
)
def test_sql_that_deletes_data(sql: Any, is_loss: bool) -> None:
    assert deletes_data(migration(migrations.RunSQL(sql)), [("shop", "0001")]) == is_loss


def test_changed_field_in_a_replaced_migration() -> None:
    assert not are_additions([migration(migrations.AlterField("a", "b", models.TextField()))])


def test_squashed_migration_of_both_releases() -> None:
    squashed = migration(migrations.RenameField("a", "b", "c"))
    squashed.replaces = [("shop", "0001"), ("shop", "0002")]
    assert obstacles([squashed], ["shop.0001"]) == ["shop.0002 is squashed, and contains migrations of both releases"]
