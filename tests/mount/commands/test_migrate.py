"""`manage.py litefs_migrate` on real clusters."""

import json
import os
import re
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import Running, fail, start, succeed
from tests.support.messages import MISSING_DATABASE, NOT_MOUNTED
from tests.support.migrations import AFTER_COMMIT, BROKEN, NOT_ATOMIC, REPEATABLE, SLOW, project
from tests.support.node import Node
from tests.support.plain import select, tables, write

MIGRATE_PRIMARY = "Migrate the primary (node1) with this release."
DONE = "Database 'default' has all migrations on this node."


@pytest.mark.slow
def test_from_the_first_to_the_last_migration(bare_cluster: Cluster) -> None:
    primary, replica, other = bare_cluster.nodes
    with Running(replica, "litefs_migrate") as waiting:
        assert waiting.next_line() == f"Waiting: {MISSING_DATABASE} {MIGRATE_PRIMARY}"
        succeed(primary, "migrate", "contenttypes")
        line = waiting.next_line("auth")
        assert line.startswith("Waiting: database 'default' (db.sqlite3) lacks auth.0001_initial and ")
        assert line.endswith(f" more. {MIGRATE_PRIMARY}")
        assert succeed(primary, "litefs_migrate").splitlines()[-1] == DONE
        code, said = waiting.end()
        assert code == 0
        assert said.splitlines()[-1] == DONE
    assert "auth_user" in tables(replica)
    # Once more, with nothing to do but to drop a table of earlier releases.
    write(primary, "CREATE TABLE litefs_requests (id)")
    assert "No migrations to apply." in succeed(primary, "litefs_migrate")
    assert "litefs_requests" not in tables(primary)
    assert succeed(other, "litefs_migrate") == f"{DONE}\n"
    assert succeed(other, "litefs_migrate", "-v", "0") == ""


@pytest.mark.exhaustive
def test_a_replica_gives_up_after_the_timeout(bare_cluster: Cluster) -> None:
    replica = bare_cluster.nodes[1]
    error = fail(replica, "litefs_migrate", "--timeout", "1")
    assert error == f"CommandError: Timed out after 1 s: {MISSING_DATABASE} {MIGRATE_PRIMARY}\n"
    succeed(bare_cluster.primary, "migrate", "contenttypes")
    bare_cluster.wait_equal()
    error = fail(replica, "litefs_migrate", "--timeout", "0")
    assert error.startswith(
        "CommandError: Timed out after 0 s: database 'default' (db.sqlite3) lacks auth.0001_initial"
    )


# The command's clock runs 1000 times faster.
HOURS = """
import sys, time, types
from django.core.management import call_command
from litefs_django.migrating import migrator
migrator.time = types.SimpleNamespace(monotonic=lambda: time.monotonic() * 1000, sleep=time.sleep)
call_command("litefs_migrate", stdout=sys.stdout)
"""


@pytest.mark.exhaustive
def test_a_replica_waits_for_hours(bare_cluster: Cluster) -> None:
    """A replica that gave up would stop voting, and the primary could lose its role during a long migration."""
    primary, replica = bare_cluster.nodes[:2]
    with Running(replica, "shell", "-v0", "--command", f"exec({HOURS!r}, {{}})") as waiting:
        assert waiting.next_line() == f"Waiting: {MISSING_DATABASE} {MIGRATE_PRIMARY}"
        succeed(primary, "litefs_migrate")
        code, said = waiting.end()
        assert code == 0
        assert said.splitlines()[-1] == DONE


@pytest.mark.parametrize("seconds", ["-1", "nan"])
def test_invalid_timeouts(node: Node, seconds: str) -> None:
    error = fail(node, "litefs_migrate", f"--timeout={seconds}")
    assert error == f"CommandError: --timeout {seconds}: give 0 or more seconds.\n"


@pytest.mark.exhaustive
def test_litefs_starts_during_the_wait(bare_cluster: Cluster) -> None:
    primary, replica = bare_cluster.nodes[:2]
    succeed(primary, "litefs_migrate")
    bare_cluster.wait_equal()
    replica.kill()
    with Running(replica, "litefs_migrate") as waiting:
        assert "Transport endpoint is not connected" in waiting.next_line()
        replica.unmount()
        assert f"{NOT_MOUNTED} {replica.mount} on node 'node2'" in waiting.next_line()
        assert os.listdir(replica.mount) == []
        replica.start()
        code, text = waiting.end()
        assert code == 0, text


def failure_of(node: Node) -> str:
    """Return stderr of a litefs_migrate that must fail. It may have a traceback."""
    process = start(node, "litefs_migrate")
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 1
    return errors


@pytest.mark.slow
def test_a_migration_that_fails(bare_cluster: Cluster, tmp_path: Path) -> None:
    """Nodes that wait for it fail, too. Once the cause is fixed, it continues with the operation that failed."""
    primary, replica = bare_cluster.nodes[:2]
    primary.environment = replica.environment = primary.environment | project(tmp_path, BROKEN)
    failure = 'Migration cluster.0001_initial failed: near "NONSENSE": syntax error\n'
    assert failure_of(primary).endswith(f"{failure}It was rolled back.\n")
    assert "made" not in tables(primary)
    bare_cluster.wait_equal()
    migration = tmp_path / "changes" / "0001_initial.py"
    migration.write_text(BROKEN + "    atomic = False\n")
    with Running(replica, "litefs_migrate") as waiting:
        assert "lacks cluster.0001_initial" in waiting.next_line()
        errors = failure_of(primary)
        assert (
            f"{failure}Migration cluster.0001_initial is partly applied: the database has the changes of 1 " in errors
        )
        code, said = waiting.end()
        assert (code, said.splitlines()) == (
            1,
            [f"CommandError: The primary could not migrate. {failure.rstrip()}", errors.splitlines()[-1]],
        )
    migration.write_text(migration.read_text().replace("CREATE NONSENSE", "CREATE TABLE sense (x)"))
    succeed(primary, "litefs_migrate")
    assert {"made", "sense"} <= tables(primary)
    assert select(primary.database(), "SELECT app FROM django_migrations WHERE app LIKE 'litefs%'") == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("migration", [SLOW, NOT_ATOMIC], ids=["atomic", "other"])
def test_two_at_once(node: Node, tmp_path: Path, migration: str) -> None:
    """The second one waits for the first, and does not run its migrations again."""
    node.environment |= project(tmp_path, migration)
    with Running(node, "litefs_migrate") as first:
        first.wait_until((tmp_path / "changes" / "begun").exists, "it is in the middle")
        with Running(node, "litefs_migrate") as second:
            assert second.next_line() == "Waiting: another litefs_migrate is migrating database 'default'."
            (tmp_path / "changes" / "go").touch()
            assert first.end()[0] == 0
            code, said = second.end()
            assert code == 0, said
            assert "No migrations to apply." in said


@pytest.mark.slow
def test_litefs_is_killed_during_a_migration(node: Node, tmp_path: Path) -> None:
    """The current migration is rolled back. When LiteFS is back, it runs again."""
    node.environment |= project(tmp_path, SLOW)
    with Running(node, "litefs_migrate") as migrating:
        migrating.wait_until((tmp_path / "changes" / "begun").exists, "it is in the middle")
        node.kill()
        node.start()
        (tmp_path / "changes" / "go").touch()
        code, said = migrating.end()
    assert code == 0, said
    assert "Waiting: the migration of database 'default' was interrupted: " in said
    assert {"made", "auth_user"} <= tables(node)


@pytest.mark.slow
@pytest.mark.parametrize("migration", [REPEATABLE, AFTER_COMMIT], ids=["repeatable", "after commit"])
def test_the_next_run_continues(node: Node, tmp_path: Path, migration: str) -> None:
    """The command is killed when a part of the migration is committed."""
    node.environment |= project(tmp_path, migration)
    with Running(node, "litefs_migrate") as migrating:
        migrating.wait_until((tmp_path / "changes" / "begun").exists, "it is in the middle")
    assert "made" in tables(node)
    (tmp_path / "changes" / "go").touch()
    succeed(node, "litefs_migrate")
    assert any(name.startswith("made_x_") for name in tables(node)), "the index is missing"


@pytest.mark.exhaustive
def test_a_kill_during_the_sites_code(node: Node, tmp_path: Path) -> None:
    """Without a transaction, only a person can tell what the code has changed."""
    node.environment |= project(tmp_path, NOT_ATOMIC)
    with Running(node, "litefs_migrate") as migrating:
        migrating.wait_until((tmp_path / "changes" / "begun").exists, "it is in the middle")
    (tmp_path / "changes" / "go").touch()
    said = fail(node, "litefs_migrate")
    (tmp_path / "changes" / "begun").unlink()
    succeed(node, "litefs_migrate", "--record", re.findall(r"--record (\S+) COUNT", said)[-1], "2")
    succeed(node, "litefs_migrate")
    assert not (tmp_path / "changes" / "begun").exists()


@pytest.mark.exhaustive
def test_the_task_unapply(pair: Cluster, tmp_path: Path) -> None:
    """It runs only on the primary, and keeps the first copy."""
    primary, copies = pair.primary, tmp_path / "copies"
    migration = BROKEN.replace(', migrations.RunSQL("CREATE NONSENSE")', "").replace('(x)"', '(x)", "DROP TABLE made"')
    primary.environment = pair.replica.environment = primary.environment | project(tmp_path, migration)
    succeed(primary, "litefs_migrate")
    code = f"""from litefs_django.deploy.on_machine import migrations, tasks
known = [each for each in migrations.known_migrations() if not each.startswith("cluster.")]
for _ in range(2):
    tasks.unapply(known, {json.dumps(str(copies))})"""
    assert "This node is not the primary" in pair.replica.run_command("shell", "-v0", "-c", code).stdout
    assert not copies.exists()
    succeed(primary, "shell", "-v0", "-c", code)
    assert "made" not in tables(primary)
    assert select(copies / "db.sqlite3", "SELECT count(*) FROM made") == [0]


SECOND_RUN = """
from django.db import connection, migrations
def for_each(apps, editor):
    connection.cursor().execute("DELETE FROM made WHERE price = 0")
    connection.cursor().%s("UPDATE made SET price = price * 100")
class Migration(migrations.Migration):
    operations = [
        migrations.RunSQL("CREATE TABLE made AS SELECT 12 AS price"),
        migrations.RunPython(for_each),
    ]
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", ["execute", "executescript"])
def test_a_second_database_repeats_no_change(node: Node, tmp_path: Path, method: str) -> None:
    node.django["SECOND_DATABASE"] = True
    node.environment |= project(tmp_path, SECOND_RUN % method)
    assert "could change database 'default' twice" in fail(node, "litefs_migrate")
    assert select(node.database(), "SELECT price FROM made") == [1200]


def test_code_of_the_project(node: Node, tmp_path: Path) -> None:
    """Its own `migrate` command runs, and receivers of post_migrate find their operations in the plan."""
    commands = tmp_path / "shop" / "management" / "commands"
    commands.mkdir(parents=True)
    (commands / "migrate.py").write_text("""
from django.core.management.commands import migrate
from django.db.models.signals import post_migrate
def show_plan(plan, **options):
    print([type(operation).__name__ for migration, _ in plan for operation in migration.operations][-2:])
class Command(migrate.Command):
    def handle(self, *args, **options):
        post_migrate.connect(show_plan)
        super().handle(*args, **options)
""")
    node.environment |= project(tmp_path, NOT_ATOMIC)
    node.django["INSTALLED_APPS"] = ["tests.support.project", "litefs_django", "shop"]
    (tmp_path / "changes" / "go").touch()
    output = succeed(node, "litefs_migrate")
    assert "['CreateModel', 'RunPython']" in output


@pytest.mark.exhaustive
def test_schema_changes_without_a_state_are_rolled_back(node: Node, tmp_path: Path) -> None:
    """Otherwise the next run would fail with "table already exists"."""
    migration = """
from django.db import migrations, models
made = migrations.CreateModel("Made", [("x", models.IntegerField())], options={"db_table": "made"})
same = migrations.CreateModel("Same", [("x", models.IntegerField())], options={"db_table": "made"})
class Migration(migrations.Migration):
    atomic = False
    operations = [migrations.SeparateDatabaseAndState([made, same])]
"""
    node.environment |= project(tmp_path, migration)
    assert 'table "made" already exists' in failure_of(node)
    assert "made" not in tables(node)


COPIED = """
from django.db import connection, migrations, models
connection.cursor().execute("PRAGMA secure_delete = ON")  # as in Debian's SQLite
class Migration(migrations.Migration):
    operations = [
        migrations.SeparateDatabaseAndState([], [migrations.CreateModel("Note", [
            ("id", models.AutoField(primary_key=True)), ("text", models.TextField()),
            ("other", models.TextField(db_index=True)),
        ], options={"db_table": "note"})]),
        migrations.%s,
    ]
"""
CHANGED_FIELD = 'AlterField("Note", "other", models.TextField(null=True))'


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("operation", "init_command", "keeps_old_pages"),
    [
        (CHANGED_FIELD, "", True),
        (CHANGED_FIELD, "PRAGMA secure_delete = ON", False),
        ('RemoveField("Note", "other")', "", False),
    ],
)
def test_old_pages_of_a_table(
    node: Node, tmp_path: Path, operation: str, init_command: str, keeps_old_pages: bool
) -> None:
    succeed(node, "migrate", "contenttypes")
    rows = """WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000)
        SELECT i, printf('mark%.900c', 'x'), '' FROM n"""
    with closing(sqlite3.connect(node.database(), isolation_level=None)) as connection:
        connection.executescript(f"CREATE TABLE note (id INTEGER PRIMARY KEY, text, other); INSERT INTO note {rows}")
        node.django["DATABASE"] = {"OPTIONS": {"init_command": init_command}}
        node.environment |= project(tmp_path, COPIED % operation)
        node.succeed("litefs_migrate")
        assert (connection.serialize().count(b"markxxx") > 1500) == keeps_old_pages


@pytest.mark.exhaustive
def test_a_migration_needs_no_savepoint(node: Node, tmp_path: Path) -> None:
    """After one, SQLite before 3.50.2 would keep all changed pages in memory."""
    check = "migrations.RunPython(lambda apps, editor: print('savepoints:', editor.connection.savepoint_ids))"
    node.environment |= project(tmp_path, SLOW.replace("migrations.RunPython(stop)", check))
    assert "savepoints: []" in node.succeed("litefs_migrate")


@pytest.mark.exhaustive
def test_an_error_after_the_commit(node: Node, tmp_path: Path) -> None:
    node.environment |= project(tmp_path, AFTER_COMMIT.replace("stop(apps, schema_editor))", "1 / 0)"))
    assert "It was applied, and the error came after its commit." in node.run_command("litefs_migrate").stdout
    assert "made" in tables(node)


# Its first statement spills its pages.
LARGE = """
import os
from django.db import migrations
FILL = "CREATE TABLE %%s AS WITH n(i) AS (SELECT 1 UNION ALL SELECT 1 FROM n LIMIT 3000) SELECT randomblob(3000) FROM n"
class Migration(migrations.Migration):
    operations = [migrations.RunSQL(each) for each in [FILL %% "first", %s]]
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("statements", "code", "saved"),
    [
        ("FILL % 'second'", 0, {"first", "second"}),
        ("'COMMIT', 'BEGIN', FILL % 'second', 'NONSENSE'", 1, {"first"}),
        ("'SAVEPOINT a', FILL % 'second', 'ROLLBACK TO a'", 0, {"first"}),
        ("'ROLLBACK', FILL % 'second', 'NONSENSE'", 1, {"second"}),
        ("'NONSENSE'", 1, set()),
        ("'SELECT die()'", -9, set()),
    ],
)
def test_a_large_transaction(pair: Cluster, tmp_path: Path, statements: str, code: int, saved: set[str]) -> None:
    """Its pages are in a temporary file until a commit."""
    node = pair.primary
    dying = "from django.db import connection\nconnection.ensure_connection()\n"
    dying += "connection.connection.create_function('die', 0, lambda: os.kill(os.getpid(), 9))"
    node.environment |= project(tmp_path, f"{LARGE % statements}{dying}")
    assert node.run_command("litefs_migrate").returncode == code
    node.environment.pop("DJANGO_SETTINGS_MODULE")
    write(node, "CREATE TABLE later (x)")
    pair.wait_equal()
    for each in pair.nodes:
        assert tables(each) & {"first", "second", "later"} == {*saved, "later"}
        assert select(each.database(), "PRAGMA integrity_check") == ["ok"]
