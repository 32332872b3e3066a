"""No operation of a migration runs twice or is skipped. tests/mount/commands/test_migrate.py adds LiteFS."""

import re
import shutil
from pathlib import Path

import pytest

from tests.support.migrating_site import ITEM, TIMES_100, MigratingSite, doubt_about

PLUS_1 = 'm.RunSQL("UPDATE shop_item SET price = price + 1")'
TYPO = 'm.RunSQL("SELECT typo")'
RECORDS = "SELECT app FROM django_migrations WHERE app LIKE 'litefs\\_migrate%' ESCAPE '\\'"
FAILING_CODE = """
    def change(apps, editor):
        editor.connection.connection.executescript("UPDATE shop_item SET price = price + 1")  # it commits
        1 / 0
"""


@pytest.fixture
def shop(tmp_path: Path) -> MigratingSite:
    site = MigratingSite(tmp_path)
    site.write("shop.0001", ITEM)
    return site


def second(shop: MigratingSite, *operations: str, name: str = "shop.0002", code: str = "") -> Path:
    return shop.write(name, ", ".join(operations), "shop.0001", code=code, atomic=False)


def record_command(error: str, count: object) -> list[str]:
    """Return the command that the error advises, with this count of applied operations."""
    return ["litefs_migrate", "--record", re.findall(r"--record (\S+)", error)[-1], str(count)]


@pytest.mark.exhaustive
def test_a_release_without_the_migration_keeps_its_record(shop: MigratingSite) -> None:
    file = second(shop, TIMES_100, TYPO)
    assert "no such column: typo" in shop.migrate_and_fail()
    file.unlink()
    shop.migrate()
    second(shop, TIMES_100, PLUS_1)
    shop.migrate()
    assert (shop.price, shop.sql(RECORDS)) == (501, [])


@pytest.mark.exhaustive
def test_other_operations_are_not_skipped(shop: MigratingSite) -> None:
    second(shop, TIMES_100, TYPO)
    shop.migrate_and_fail()
    second(shop, PLUS_1, 'm.RunSQL("SELECT 1")')
    error = shop.migrate_and_fail()
    assert "recorded for another version" in error
    # The deployed release may still have the earlier file, and tries again by itself.
    second(shop, TIMES_100, TYPO)
    shop.manage(*record_command(error, 0))
    assert "recorded for another version" in shop.migrate_and_fail()
    second(shop, PLUS_1, 'm.RunSQL("SELECT 1")')
    shop.migrate()
    assert shop.price == 501


@pytest.mark.exhaustive
@pytest.mark.parametrize(("name", "atomic"), [("shop.0002_renamed", False), ("shop.0002", True)])
def test_a_rewritten_migration_repeats_nothing(shop: MigratingSite, name: str, atomic: bool) -> None:
    file = second(shop, TIMES_100, TYPO)
    shop.migrate_and_fail()
    file.unlink()
    shop.write(name, TIMES_100, "shop.0001", atomic=atomic)
    if name == "shop.0002":  # the record still describes its first operation
        shop.migrate()
    else:
        assert "shop.0002 is partly applied" in shop.migrate_and_fail()
    assert shop.price == 500


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("operation", "atomic"),
    [
        ("m.RunPython(change)", False),
        ("m.RunPython(change)", True),
        ('m.RunSQL("UPDATE shop_item SET price = price + 1; SELECT typo")', False),
    ],
)
def test_begun_code_waits_for_a_person(shop: MigratingSite, operation: str, atomic: bool) -> None:
    shop.write("shop.0002", f"{operation}, {TIMES_100}", "shop.0001", code=FAILING_CODE, atomic=atomic)
    shop.migrate_and_fail()
    error = shop.migrate_and_fail()
    assert doubt_about(1) in error
    shop.manage(*record_command(error, 1))
    shop.migrate()
    assert shop.price == 600


@pytest.mark.parametrize("is_created_first", [True, False])
def test_code_that_commits_loses_no_index(shop: MigratingSite, is_created_first: bool) -> None:
    book = 'm.CreateModel("Book", [("id", models.AutoField(primary_key=True)), ("n", models.SlugField())])'
    if is_created_first:
        operations = f"{book}, m.RunPython(change)"
        code = FAILING_CODE
    else:
        operations = f'm.RunPython(change), {book}, m.AlterModelTable("Book", "shop_item")'
        code = FAILING_CODE.replace("1 / 0", "")
    shop.write("shop.0002", operations, "shop.0001", code=code, atomic=True)
    shop.migrate_and_fail()
    assert shop.sql("SELECT type FROM sqlite_master WHERE tbl_name = 'shop_book'") == ["table", "index"]


@pytest.mark.parametrize("ends_by", ["os.kill(os.getpid(), 9)", "1 / 0"])
@pytest.mark.parametrize("is_repeatable", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_the_next_run_has_all_indexes(shop: MigratingSite, ends_by: str, is_repeatable: bool) -> None:
    fields = '[("id", models.AutoField(primary_key=True)), ("n", models.SlugField()), ("m", models.IntegerField())]'
    book = f'm.CreateModel("Book", {fields}, options={{"unique_together": {{("n", "m")}}}})'
    first_run = "not editor.connection.cursor().execute('SELECT 1 FROM shop_item WHERE price > 6').fetchall()"
    code = FAILING_CODE.replace("1 / 0", f"import os; {first_run} and {ends_by}")
    hints = {"litefs_repeatable": is_repeatable}
    shop.write("shop.0002", f"{book}, m.RunPython(change, hints={hints})", "shop.0001", code=code, atomic=True)
    shop.migrate_and_fail()
    if not is_repeatable:
        shop.manage(*record_command(shop.migrate_and_fail(), 2))
    shop.migrate()
    assert shop.sql("SELECT type FROM sqlite_master WHERE tbl_name = 'shop_book'") == ["table", "index", "index"]


def test_a_table_is_rebuilt_under_its_name(shop: MigratingSite) -> None:
    """The old table has the name of the new one's index until it is deleted."""
    book = 'm.CreateModel("Book", [("id", models.AutoField(primary_key=True)), ("n", models.SlugField())])'
    shop.write("shop.0002", book, "shop.0001")
    copy = 'm.RunSQL("INSERT INTO shop_book SELECT * FROM shop_old")'
    shop.write("shop.0003", f'm.RenameModel("Book", "Old"), {book}, {copy}, m.DeleteModel("Old")', "shop.0002")
    shop.migrate()
    assert shop.sql("SELECT type FROM sqlite_master WHERE tbl_name = 'shop_book'") == ["table", "index"]


@pytest.mark.slow
def test_records_of_earlier_versions(shop: MigratingSite) -> None:
    shop.migrate()
    second(shop, TIMES_100, PLUS_1)
    shop.sql(
        "INSERT INTO django_migrations VALUES (9, 'litefs_migrate.operation', 'shop.0002 1: Raw SQL', '2026-01-01')"
    )
    error = shop.migrate_and_fail()
    assert "by an earlier litefs_django" in error
    assert "give a number of operations" in shop.manage_and_fail(*record_command(error, "one"))
    shop.manage(*record_command(error, 1))
    shop.migrate()
    assert (shop.price, shop.sql(RECORDS)) == (6, [])
    assert "has no unfinished migration shop.0002" in shop.manage_and_fail(*record_command(error, 1))


@pytest.mark.exhaustive
def test_djangos_migrate_ends_a_record(shop: MigratingSite) -> None:
    second(shop, TIMES_100, TYPO)
    shop.migrate_and_fail()
    shop.manage("migrate", "shop", "0002", "--fake")
    assert shop.sql(RECORDS) == []


def test_another_primary_has_finished_the_migration(shop: MigratingSite) -> None:
    """Meanwhile, this node has lost the role and got it back. A second connection stands in for the other node."""
    code = """
        def pause(apps, editor):
            import sqlite3
            with sqlite3.connect("default.sqlite3") as other:
                other.execute("INSERT INTO django_migrations VALUES (99, 'shop', '0002', '2026-01-01')")
    """
    second(shop, "m.RunPython(pause)", TIMES_100, code=code)
    assert "Another process has changed migration shop.0002" in shop.migrate_and_fail()
    assert shop.price == 5


@pytest.mark.slow
def test_a_kill_after_each_commit(shop: MigratingSite) -> None:
    shop.migrate()
    code = """
        def fill(apps, editor):
            apps.get_model("shop", "Item").objects.update(note="x")
    """
    note = 'm.AddField("Item", "note", models.TextField(default="", db_index=True))'
    second(shop, TIMES_100, note, "m.RunPython(fill, hints={'litefs_repeatable': True})", PLUS_1, code=code)
    assert not shop.run("keep_each_commit(); call_command('litefs_migrate')").returncode
    for number in shop.interruptions():
        shop.migrate()
        assert (shop.sql("SELECT price || note FROM shop_item"), shop.sql(RECORDS)) == (["501x"], []), number
    assert number > 6


@pytest.mark.exhaustive
def test_an_operation_whose_description_has_an_address(shop: MigratingSite) -> None:
    code = """
        import os
        class Backfill(m.operations.base.Operation):
            state_forwards = lambda *arguments: None
            database_forwards = lambda *arguments: 1 / 0
            describe = lambda self: f"Backfill at {os.getpid()}"
    """
    second(shop, "Backfill()", code=code)
    assert "ZeroDivisionError" in shop.migrate_and_fail()
    shop.manage(*record_command(shop.migrate_and_fail(), 1))
    shop.migrate()


def test_a_migration_that_deletes_its_record(shop: MigratingSite) -> None:
    second(shop, TIMES_100, """m.RunSQL("DELETE FROM django_migrations WHERE app != 'shop'")""", PLUS_1)
    shop.migrate()
    assert shop.price == 501


def test_a_migration_in_a_zip_file(shop: MigratingSite) -> None:
    shutil.make_archive(str(shop.path / "apps"), "zip", shop.path, "shop/migrations")
    shutil.rmtree(shop.path / "shop/migrations")
    (shop.path / "shop/__init__.py").write_text(f"__path__.append('{shop.path}/apps.zip/shop')")
    shop.migrate()
    assert shop.price == 5


@pytest.mark.exhaustive
@pytest.mark.parametrize("atomic", [True, False])
def test_code_that_writes_to_another_database(tmp_path: Path, atomic: bool) -> None:
    shop = MigratingSite(tmp_path, aliases=("default", "other"))
    shop.sql("CREATE TABLE shop_item AS SELECT 5 AS price", "other")
    router = "class Router:\n    allow_migrate = lambda self, db, app, **hints: db == 'default'\n"
    with (shop.path / "site_settings.py").open("a") as file:
        file.write(f"{router}DATABASE_ROUTERS = [Router()]\n")
    code = """
        def change(apps, editor):
            from django.db import connections
            if editor.connection.alias == "default":
                connections["other"].cursor().execute("UPDATE shop_item SET price = price * 100")
                1 / 0
    """
    shop.write("shop.0001", "m.RunPython(change)", code=code, atomic=atomic)
    ended = shop.run("""
        from litefs_django.migrating.resumable import create_command
        try:
            call_command(command := create_command(), verbosity=0)
        except ZeroDivisionError as error:
            print(command.describe_failure(error))
    """)
    if atomic:
        assert "rolled back only in database 'default'" in ended.stdout
    else:
        assert doubt_about(1) in shop.migrate_and_fail()
    assert shop.sql("SELECT price FROM shop_item", "other") == [500]
