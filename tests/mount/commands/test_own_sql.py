"""Backups and imports of databases that need collations and functions of the site."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.data.copying import open_like_site
from tests.mount.commands.own_sql import register
from tests.support import plain
from tests.support.cluster import Cluster
from tests.support.commands import fail, run, succeed
from tests.support.connections import DjangoConnections
from tests.support.node import Node

pytestmark = pytest.mark.slow

SETTINGS = "--settings=tests.mount.commands.own_sql_settings"
SCHEMA = """
CREATE TABLE person (
    id integer PRIMARY KEY,
    name text COLLATE swedish UNIQUE,
    email text COLLATE NOCASE UNIQUE,
    first text AS (initial(name)),
    CHECK (initial(name) <> '')
);
CREATE INDEX person_initial ON person (initial(name)) WHERE initial(name) <> 'x';
CREATE TABLE place (id integer PRIMARY KEY, name text);
CREATE INDEX place_name ON place (name);
INSERT INTO place (name) VALUES ('Oslo');
INSERT INTO person (name, email) VALUES ('Åsa', 'ö'), ('Bo', 'Å'), ('örjan', 'Ö2'), ('Örn', 'å2');
"""


def make_file(path: Path, schema: str = SCHEMA) -> Path:
    """Create a plain database with these tables, as a site had it before it moved to LiteFS."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        register(connection)
        connection.executescript(schema)
    return path


@pytest.mark.exhaustive
@pytest.mark.parametrize("receiver", ["", "writes", "fails"])
def test_backup_and_restore(pair: Cluster, tmp_path: Path, receiver: str) -> None:
    """A receiver that writes must not wait for the writes that the commands block."""
    for node in pair.nodes:
        node.environment["LITEFS_TEST_RECEIVER"] = receiver
    primary, replica = pair.nodes
    said = succeed(primary, "litefs_import", "default", make_file(tmp_path / "plain"), SETTINGS)
    assert "integrity check passed." in said
    copies = str(primary.data / "replaced")
    assert (copies in said) == (receiver == "writes")  # it has created a table meanwhile
    pair.wait_equal()
    for node in (replica, primary):
        said = succeed(node, "litefs_export", "default", tmp_path / "copy", "--noinput", SETTINGS)
        assert said.endswith("integrity check passed.\n")
    said = succeed(primary, "litefs_import", "default", tmp_path / "copy", "--noinput", SETTINGS)
    assert "integrity check passed." in said
    assert copies in said


def test_conversion_to_another_page_size(node: Node, tmp_path: Path) -> None:
    sql = "PRAGMA page_size = 8192; CREATE TABLE t (name COLLATE swedish UNIQUE); CREATE INDEX i ON t (initial(name))"
    file = make_file(tmp_path / "plain", sql)
    assert "tables: 1, rows: 0" in succeed(node, "litefs_import", "default", file, SETTINGS)


@pytest.mark.exhaustive
def test_a_conversion_that_sqlite_cannot_do(node: Node, tmp_path: Path) -> None:
    """SQLite 3.40 cannot, newer versions can."""
    sql = "PRAGMA page_size = 8192; CREATE TABLE t (a, b AS (a + 1), CHECK (a > 0)); INSERT INTO t VALUES (1)"
    file = make_file(tmp_path / "plain", sql)
    code, _, error = run(node, "litefs_import", "default", file)
    assert code == 0 or "Convert it with a newer sqlite3 program: PRAGMA page_size = 4096;" in error


@pytest.mark.exhaustive
def test_a_view_that_names_its_schema(node: Node, tmp_path: Path) -> None:
    """SQLite cannot attach such a database."""
    sql = "CREATE TABLE t (x UNIQUE); CREATE VIEW v AS SELECT * FROM main.t"
    file = make_file(tmp_path / "plain", sql)
    assert "integrity check passed.\n" in succeed(node, "litefs_import", "default", file, SETTINGS)


@pytest.mark.exhaustive
def test_a_check_does_not_block_replication(
    pair: Cluster, tmp_path: Path, django_connection: DjangoConnections
) -> None:
    """The copy is attached to a connection to the replica."""
    primary, replica = pair.nodes
    succeed(primary, "litefs_import", "default", plain.make_file(tmp_path / "plain", "a", "b"))
    pair.wait_equal()
    with open_like_site(django_connection(replica), tmp_path / "plain") as (cursor, schema):
        cursor.execute(f"SELECT name FROM {schema}.t")
        assert cursor.fetchone() == ("a",)
        plain.write(primary, "INSERT INTO t (name) VALUES ('c')")
        pair.wait_equal()
        assert cursor.fetchall() == [("b",)]


@pytest.mark.exhaustive
def test_what_cannot_be_checked(node: Node, tmp_path: Path) -> None:
    """A function that only the web server registers: the command copies the database, and names the table."""
    succeed(node, "litefs_import", "default", make_file(tmp_path / "plain"), SETTINGS)
    node.environment["LITEFS_TEST_RECEIVER"] = "registers nothing"
    said = succeed(node, "litefs_export", "default", tmp_path / "copy", SETTINGS)
    unchecked = "integrity check passed, except for tables that SQLite cannot check here: person (unknown function"
    assert unchecked in said
    said = succeed(node, "litefs_import", "default", tmp_path / "copy", "--noinput", SETTINGS)
    assert unchecked in said
    assert "tables: 2, rows: 5" in said
    plain.damage_index(tmp_path / "copy", "place")
    assert "is damaged. SQLite reports: row 1 missing from index place_name" in fail(
        node, "litefs_import", "default", tmp_path / "copy", "--noinput", SETTINGS
    )
