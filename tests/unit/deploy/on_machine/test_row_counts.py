import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.deploy.on_machine.row_counts import count_rows, describe_losses

TABLES = """
    CREATE TABLE item (name); INSERT INTO item VALUES ('a'), ('b'), ('c');
    CREATE INDEX by_name ON item (name COLLATE own);
    CREATE TABLE "a ""quote" (x); INSERT INTO "a ""quote" VALUES (1);
    CREATE TABLE empty (x);
    CREATE TABLE cache (x); INSERT INTO cache VALUES (1);
    CREATE TABLE django_migrations (x); INSERT INTO django_migrations VALUES (1);
    CREATE VIRTUAL TABLE search USING fts5 (text); INSERT INTO search VALUES ('a'); INSERT INTO search VALUES ('b');
"""


def run(path: Path, script: str) -> dict[str, int]:
    with closing(sqlite3.connect(path)) as database:
        database.create_collation("own", lambda first, second: 0)
        database.executescript(script)
    return count_rows(path, ignored=["cache"])


@pytest.mark.parametrize(
    ("script", "losses"),
    [
        ("DELETE FROM item WHERE rowid > 1", ["2 of 3 in item"]),
        ("DELETE FROM item; INSERT INTO empty VALUES (1), (2), (3)", ["3 of 3 in item"]),
        ("DROP TABLE item", ["3 of 3 in item"]),
        ("ALTER TABLE item RENAME TO thing; DELETE FROM thing WHERE rowid = 1", ["1 of 3 in item"]),
        ('DELETE FROM "a ""quote"', ['1 of 1 in a "quote']),
        ("UPDATE item SET name = 'x'; INSERT INTO item VALUES ('d')", []),
        ("ALTER TABLE item RENAME TO thing; DROP TABLE empty", []),
        ("DELETE FROM cache; DELETE FROM django_migrations", []),
        ("INSERT INTO search (search) VALUES ('optimize')", []),
    ],
)
def test_losses(tmp_path: Path, script: str, losses: list[str]) -> None:
    before = run(tmp_path / "db", TABLES)
    assert describe_losses(before, run(tmp_path / "db", script)) == losses
