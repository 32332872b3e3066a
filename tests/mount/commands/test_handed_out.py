"""Ids and upload names stay used after litefs_import, and through the migrations that follow it."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.db.used_ids import MAY_BE_REUSED
from tests.support.commands import run
from tests.support.connections import run_python
from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.plain import make_file, names_in, names_on, select

pytestmark = pytest.mark.slow

PRELUDE = """
from django.core.files.base import ContentFile
from django.core.management import call_command
from django.db import connection, migrations, models
from django.db.migrations.state import ProjectState
from litefs_django.db.used_ids.schema_changes import remember_dropped
from litefs_django.db.used_ids.upload_names import marker
from litefs_django.files.storage import DatabaseStorage
from litefs_django.data import importing

storage = DatabaseStorage()

def manage(*arguments):
    call_command(*arguments, "--noinput", verbosity=0)

def export(name):
    manage("litefs_export", "default", f"{DIRECTORY}/{name}")

def go_to(name):
    manage("litefs_import", "default", f"{DIRECTORY}/{name}")

def sql(text):
    with connection.cursor() as cursor:
        cursor.execute(text)
        return cursor.lastrowid

def insert(model):
    return sql(f"INSERT INTO shop_{model} (id) VALUES (NULL)")

def create(model):
    return migrations.CreateModel(model, [("id", models.AutoField(primary_key=True))])

def apply(state, *operations):
    migration = migrations.Migration("any", "shop")
    migration.operations = operations
    with connection.schema_editor() as editor:
        return migration.apply(state.clone(), editor)

def upload(name):
    return storage.save(name, ContentFile(b"content"))

def is_used(name):
    return storage.exists(marker(name))
"""

IDS = """
first = apply(ProjectState(), create("order"), create("cart"))
insert("cart")
export("early")
later = [
    migrations.AddField("order", "stars", models.IntegerField(null=True, default=1)),  # copies the table
    migrations.RenameModel("cart", "basket"),
    create("bill"),
    migrations.AddField("bill", "stars", models.IntegerField(null=True, default=1)),
]
apply(first, *later)
for model, last in {"order": 10, "basket": 30, "bill": 20}.items():
    sql(f"INSERT INTO shop_{model} (id) VALUES ({last})")
sql("CREATE TABLE large AS SELECT zeroblob(3000000)")
export("late")
go_to("early")
print(insert("cart"))
manage("litefs_shrink")
apply(first, *later)
print(insert("order"), insert("basket"), insert("bill"))
go_to("late")
print(insert("order"), insert("basket"), insert("bill"))
"""

DELETED_MODEL = """
first = apply(ProjectState(), create("order"))
export("early")
sql("INSERT INTO shop_order (id) VALUES (10)")
apply(first, migrations.DeleteModel("order"), create("order"))
print(insert("order"))
apply(first, migrations.DeleteModel("order"))
go_to("early")
print(insert("order"))
"""

FIRST_ROWS = """
from litefs_django.db.used_ids.schema_changes import finish_migrating

def seed(model):
    return migrations.RunSQL(f"INSERT INTO shop_{model} (id) VALUES (NULL)")

def release(state, *operations):
    for operation in operations:
        migration = migrations.Migration("any", "shop")
        migration.operations, migration.atomic = [operation], ATOMIC
        with connection.schema_editor(atomic=ATOMIC) as editor:
            state = migration.apply(state.clone(), editor)
    finish_migrating(connection)
    return state

def visit():
    with connection.cursor() as cursor:
        print([row for (row,) in cursor.execute("SELECT id FROM shop_topic").fetchall()], insert("topic"))

stars = migrations.AddField("subject", "stars", models.IntegerField(null=True, default=1))  # copies the table
later = [seed("subject"), stars, migrations.RenameModel("subject", "topic"), seed("topic")]
sql("CREATE TABLE other (x)")
export("without")
empty = release(ProjectState(), create("subject"))
export("empty")
release(empty, *later)
visit()

with connection.execute_wrapper(remember_dropped):  # a rollback
    sql("ALTER TABLE shop_topic RENAME TO shop_subject")
    sql("DROP TABLE shop_subject")
release(ProjectState(), create("subject"), *later)
visit()

go_to("without")
release(ProjectState(), create("subject"), *later)
visit()

go_to("empty")
release(empty, *later)
visit()

go_to("empty")
release(release(empty, *later), seed("topic"))
visit()

go_to("empty")
insert("subject")
sql("DELETE FROM shop_subject")
release(empty, *later)
visit()
"""

UPLOADS = """
sql("CREATE TABLE other (x)")
export("without")
manage("migrate", "litefs_files")
upload("a/kept")
export("early")
upload("a/undone")
upload(marker("a/deleted"))
export("late")

go_to("early")
assert storage.listdir("a") == ([], ["kept"])
assert is_used("a/undone") and is_used("a/deleted") and not is_used("a/next")
upload("a/next")
go_to("late")
assert storage.listdir("a") == ([], ["kept", "undone"])
assert is_used("a/next")

go_to("without")
go_to("without")
manage("migrate", "litefs_files")
assert is_used("a/kept") and is_used("a/next")

upload("a/last")
with connection.execute_wrapper(remember_dropped):
    manage("migrate", "litefs_files", "zero")
manage("migrate", "litefs_files")
assert is_used("a/kept") and is_used("a/last")
assert "litefs_used_names" not in connection.introspection.table_names()
"""

LATE_WRITE = """
def write_and_replace(*arguments, replace=importing._replace):
    sql("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, name)")
    sql("INSERT INTO t VALUES (7, 'late')")
    return replace(*arguments)

importing._replace = write_and_replace
go_to("plain")
"""


@pytest.fixture
def node(start_cluster: MakeCluster) -> Node:
    primary = start_cluster(1, bare=True).primary
    primary.django["INSTALLED_APPS"] = ["litefs_django", "litefs_django.files"]
    return primary


def play(node: Node, directory: Path, code: str) -> list[str]:
    return run_python(node, f"DIRECTORY = {str(directory)!r}{PRELUDE}{code}").splitlines()


@pytest.mark.exhaustive
def test_ids_of_altered_renamed_and_missing_tables(node: Node, tmp_path: Path) -> None:
    assert play(node, tmp_path, IDS) == ["31", "11 32 21", "12 33 22"]
    assert select(tmp_path / "early", "SELECT seq FROM sqlite_sequence") == [1]


def test_ids_of_a_deleted_model(node: Node, tmp_path: Path) -> None:
    assert play(node, tmp_path, DELETED_MODEL) == ["1", "11"]


def test_upload_names(node: Node, tmp_path: Path) -> None:
    play(node, tmp_path, UPLOADS)


@pytest.mark.exhaustive
def test_a_database_that_gets_its_first_table_during_the_import(node: Node, tmp_path: Path) -> None:
    make_file(tmp_path / "plain", "imported")
    play(node, tmp_path, LATE_WRITE)
    assert [names_in(kept) for kept in node.data.glob("replaced/*")] == [["late"]]
    assert select(node.database(), "SELECT seq FROM sqlite_sequence") == [7]


@pytest.mark.exhaustive
def test_a_damaged_database_is_replaced_with_a_warning(node: Node, tmp_path: Path) -> None:
    tables = """
        CREATE TABLE litefs_files_mediafile (id INTEGER PRIMARY KEY AUTOINCREMENT, name);
        INSERT INTO litefs_files_mediafile VALUES (7, 'a');
    """
    damaged = make_file(tmp_path / "damaged", before=tables)
    with damaged.open("r+b") as file:
        file.seek(4096)  # the first table's page
        file.write(b"\xff" * 100)
    with closing(sqlite3.connect(damaged)) as source, closing(sqlite3.connect(node.database())) as target:
        target.execute("PRAGMA journal_mode = WAL")
        source.backup(target)
    code, _, errors = run(node, "litefs_import", "default", make_file(tmp_path / "plain", "imported"), "--noinput")
    assert code == 0
    assert errors.endswith(f"is damaged (database disk image is malformed). {MAY_BE_REUSED}\n")
    assert names_on(node) == ["imported"]
    assert select(node.database(), "SELECT seq FROM sqlite_sequence") == [7]


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_atomic", [True, False])
def test_the_first_rows_of_migrations(node: Node, tmp_path: Path, is_atomic: bool) -> None:
    """They get the ids that they had the first time. Those of visitors are not used again."""
    printed = play(node, tmp_path, f"ATOMIC = {is_atomic}{FIRST_ROWS}")
    assert printed[:3] == ["[1, 2] 3", "[1, 2] 4", "[1, 2] 5"]
    # Without a transaction, a table that visitors can write to is not lowered.
    in_existing_table = ["[1, 2] 6", "[1, 2, 7] 8", "[10, 11] 12"] if is_atomic else ["[6, 7] 8"]
    assert printed[3:][: len(in_existing_table)] == in_existing_table
