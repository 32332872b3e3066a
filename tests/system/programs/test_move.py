"""litefs_move from a real PostgreSQL server. third_party/test_move.py follows the manual with a Wagtail site."""

import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.benchmarks.postgresql import postgresql

psycopg = pytest.importorskip("psycopg")

LONG = "Long" * 15
MODELS = f"""
import uuid
from django.db import models
from django.db.models.functions import Cast

class Nothing(models.Manager):
    def get_queryset(self):
        return super().get_queryset().none()

class Box:  # without __eq__
    def __init__(self, text):
        self.text = text

class BoxField(models.TextField):
    def from_db_value(self, value, *arguments):
        return Box(value)

class Item(models.Model):
    name = models.TextField(default="1")
    number = models.GeneratedField(expression=Cast("name", models.FloatField()), output_field=models.IntegerField(),
                                   db_persist=True)
    price = models.DecimalField(max_digits=19, decimal_places=4, default="99999999999.9999")
    ratio = models.FloatField(null=True, default=float("inf"))
    big = models.BigIntegerField(default=2**63 - 1)
    at = models.DateTimeField(null=True)
    duration = models.DurationField(null=True)
    binary = models.BinaryField(default=b"\\0\\xff")
    box = BoxField(default="text")
    objects = Nothing()
    class Meta:
        base_manager_name = "objects"

class Book(Item):
    pages = models.IntegerField(default=1)

class Quoted(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    data = models.JSONField()
    token = models.UUIDField(default=uuid.UUID(int=1), db_column='"Token"')
    class Meta:
        db_table = '"Quoted"'

class {LONG}(models.Model):
    tags = models.ManyToManyField(Quoted)
    {"long" * 17} = models.IntegerField(default=7)

class Pair(models.Model):
    pk = models.CompositePrimaryKey("a", "b")
    a = models.IntegerField()
    b = models.TextField()

class Legacy(models.Model):
    class Meta:
        managed = False
"""
MIGRATION = """
import os
from django.db import migrations

def add_sql(apps, editor):
    apps.get_model("shop", "Quoted").objects.exists()
    editor.execute("CREATE TABLE log (item int, amount numeric)")
    if editor.connection.vendor == "sqlite":
        editor.execute("CREATE TABLE search (item int)")
        editor.execute(
            "CREATE TRIGGER logs AFTER INSERT ON shop_item BEGIN INSERT INTO log VALUES (NEW.id, 0); "
            "UPDATE shop_item SET big = 0; INSERT INTO search VALUES (NEW.id); END"
        )
    if os.path.islink("intruder"):
        open(os.readlink("intruder") + "-wal", "w").close()
    if os.path.exists("kill"):
        os.kill(os.getpid(), 9)

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.RunPython(add_sql)]
"""
ROUTER = """
class Router:
    def db_for_read(self, model, **hints):
        return "old"

DATABASE_ROUTERS = [Router()]
"""
FILL = f"""
from datetime import timedelta
from django.db import connection
Item.objects.bulk_create([Item(at="2026-10-25 01:30:00.000001Z", duration=-timedelta(1, 2, 3)) for _ in range(250)])
Book().save()
{LONG}.objects.create().tags.create(id="12345678123456781234567812345678", data={{"a": "é"}})
Pair.objects.bulk_create([Pair(a=number // 7, b=str(number)) for number in range(250)])
connection.cursor().execute('''
    INSERT INTO log VALUES (1, 0.1), (1, 0.1);
    ALTER TABLE shop_item ALTER id RESTART WITH 2027000;
    CREATE SEQUENCE shared START 500;
    ALTER TABLE {f"shop_{LONG.lower()}"[:59]}%s ALTER id DROP IDENTITY, ALTER id SET DEFAULT nextval('shared');
    CREATE SEQUENCE invoices;
    CREATE TABLE shop_legacy (id int);
    CREATE TABLE forgotten (a int);
    ALTER TABLE shop_book ADD extra int;
    CREATE VIEW report AS SELECT 1;
    CREATE SCHEMA archive CREATE TABLE orders (a int);
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
    CREATE TRIGGER audits BEFORE INSERT ON shop_item FOR EACH ROW EXECUTE FUNCTION audit();
    CREATE ROLE reader LOGIN IN ROLE pg_read_all_data;
''' % {LONG}._meta.db_table[59:])
"""
USE = f"""
from django.db import connection
assert connection.cursor().execute("SELECT count(*) FROM search").fetchone() == (251,)
assert connection.cursor().execute("SELECT * FROM log").fetchall() == [(1, 0.1)] * 2
assert {LONG}.objects.get(tags="12345678123456781234567812345678", tags__data={{"a": "é"}}).{"long" * 17} == 7
assert {LONG}.objects.create().pk == 500
assert Quoted.objects.filter(token="0" * 31 + "1").exists()
assert Item.objects.create().pk == 2027000
"""


@dataclass
class Site:
    directory: Path
    old: dict[str, Any]
    more_settings: str = ""

    def manage(self, databases: dict[str, Any], *arguments: str) -> subprocess.CompletedProcess[str]:
        (self.directory / "settings.py").write_text(
            'INSTALLED_APPS = ["litefs_django", "shop"]\nLITEFS = {"ENABLED": False}\nSECRET_KEY = "a"\n'
            f'DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"\nDATABASES = {databases}\n{self.more_settings}'
        )
        command = [sys.executable, "-B", "-m", "django", *arguments, "--settings=settings"]
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True)

    def move(self, directory: Path, **new: str) -> subprocess.CompletedProcess[str]:
        return self.manage({"default": sqlite(directory) | new, "old": self.old}, "litefs_move", "old")

    def execute(self, sql: str) -> None:
        with psycopg.connect(host="127.0.0.1", port=self.old["PORT"], user="postgres", dbname=self.old["NAME"]) as old:
            old.autocommit = True
            old.execute(sql)


def sqlite(directory: Path) -> dict[str, str]:
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(directory / "moved.sqlite3")}


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with postgresql() as database:
        if database is None:
            pytest.skip("PostgreSQL is not installed")
        site = Site(tmp_path_factory.mktemp("site"), database)
        (site.directory / "shop").mkdir()
        (site.directory / "shop/models.py").write_text(MODELS)
        site.manage({"default": sqlite(site.directory)}, "makemigrations", "shop").check_returncode()
        (site.directory / "shop/migrations/0002_sql.py").write_text(MIGRATION)
        code = f"from django.core.management import call_command\ncall_command('migrate')\n{FILL}"
        filled = site.manage({"default": database}, "shell", "-c", code)
        assert filled.returncode == 0, filled.stderr
        yield site


@pytest.fixture
def site(template: Site) -> Iterator[Site]:
    template.execute("CREATE DATABASE copy TEMPLATE postgres")
    yield Site(template.directory, template.old | {"NAME": "copy"})
    template.execute("DROP DATABASE copy WITH (FORCE)")


def test_move_after_a_killed_one(site: Site, tmp_path: Path) -> None:
    (site.directory / "kill").touch()
    killed = site.move(tmp_path)
    (site.directory / "kill").unlink()
    assert killed.returncode == -9
    assert not (tmp_path / "moved.sqlite3").exists()

    moved = site.move(tmp_path, ENGINE="litefs_django.db.backends.sqlite3")
    assert "Copied 507 rows of 7 tables" in moved.stdout, moved.stderr
    assert [line.split(" was not copied")[0] for line in moved.stderr.splitlines()] == [
        "Column shop_book.extra",
        "Function audit",
        "Sequence invoices",
        "Table archive.orders",
        "Table forgotten",
        "Table shop_legacy (model shop.Legacy)",
        "Trigger audits",
        "View report",
    ]
    assert [file.name for file in tmp_path.iterdir()] == ["moved.sqlite3"]
    used = site.manage({"default": sqlite(tmp_path)}, "shell", "-c", USE)
    assert used.returncode == 0, used.stderr


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("price = 999999999999999.9999", ["field price", "999999999999999.9999", "InvalidOperation", "15 digits"]),
        ("price = 1234567890123.4567", ["field price", "1234567890123.4567", "1234567890123.4600"]),
        ("ratio = 'NaN'", ["field ratio", "cannot store nan"]),
        ("at = 'infinity'", ["field at", "infinity"]),
        pytest.param("name = '1.75'", ["field number", "expression"], marks=pytest.mark.exhaustive),
        pytest.param("price = 'NaN'", ["field price", "NaN"], marks=pytest.mark.exhaustive),
        pytest.param("duration = '300000 years'", ["field duration", "64 bits"], marks=pytest.mark.exhaustive),
    ],
)
def test_a_value_that_would_change(site: Site, tmp_path: Path, change: str, expected: list[str]) -> None:
    site.execute(f"UPDATE shop_item SET {change} WHERE id = 234")
    check_refusal(site.move(tmp_path), tmp_path, "shop.Item, primary key 234, ", *expected)


def test_a_value_without_a_model(site: Site, tmp_path: Path) -> None:
    site.execute("INSERT INTO log VALUES (2, 0.12345678901234567890)")
    check_refusal(site.move(tmp_path), tmp_path, "Table log, row (2, ", "column amount", "0.12345678901234567890")


@pytest.mark.exhaustive
def test_a_time_zone_that_repeats_an_hour(site: Site, tmp_path: Path) -> None:
    check_refusal(site.move(tmp_path, TIME_ZONE="Europe/Berlin"), tmp_path, "field at", "1, 30", "0, 30", "TIME_ZONE")


@pytest.mark.exhaustive
def test_a_constraint_that_only_sqlite_has(site: Site, tmp_path: Path) -> None:
    site.execute("ALTER TABLE shop_book ALTER pages DROP NOT NULL; UPDATE shop_book SET pages = NULL")
    check_refusal(site.move(tmp_path), tmp_path, "shop.Book, primary key 251, field pages", "NOT NULL")


@pytest.mark.exhaustive
def test_rows_that_a_policy_hides(site: Site, tmp_path: Path) -> None:
    site.execute("ALTER TABLE shop_pair ENABLE ROW LEVEL SECURITY")
    site.old["USER"] = "reader"
    check_refusal(site.move(tmp_path), tmp_path, "shop_pair", "row-level security")


@pytest.mark.exhaustive
def test_the_hint_for_a_router(site: Site, tmp_path: Path) -> None:
    site.more_settings = ROUTER
    refused = site.move(tmp_path)
    assert "A migration uses the old database" in refused.stderr
    assert list(tmp_path.iterdir()) == []
    site.more_settings += re.findall(r"Set (\w+ = \S+),", refused.stderr)[0]
    assert "Copied 507 rows of 7 tables" in site.move(tmp_path).stdout


def check_refusal(ended: subprocess.CompletedProcess[str], directory: Path, *expected: str) -> None:
    assert ended.returncode == 1
    assert ended.stderr.startswith("CommandError")
    assert [each for each in (*expected, "Nothing was moved") if each not in ended.stderr] == [], ended.stderr
    assert list(directory.iterdir()) == []


@pytest.mark.exhaustive
def test_another_process_opens_the_file_meanwhile(site: Site, tmp_path: Path) -> None:
    """Its WAL would hide the moved rows."""
    (site.directory / "intruder").symlink_to(tmp_path / "moved.sqlite3")
    try:
        assert f"Another process has created {tmp_path}/moved.sqlite3-wal" in site.move(tmp_path).stderr
    finally:
        (site.directory / "intruder").unlink()
    assert not (tmp_path / "moved.sqlite3").exists()
