"""`manage.py litefs_migrate` on real clusters."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import threading
from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.commands import Running, fail, manage, run, succeed
from tests.cluster.connections import ROOT, python
from tests.cluster.nodes import ConsulCluster, LiteFSNode, StaticCluster, wait_for
from tests.cluster.plain import write
from tests.machine import wait_until

pytestmark = pytest.mark.cluster

MISSING = "database 'default' (db.sqlite3) does not exist on this node yet."
MIGRATE_PRIMARY = "Migrate the primary (node1) with this release."


def tables(node: LiteFSNode) -> set[str]:
    if not node.database().exists():
        return set()
    with closing(sqlite3.connect(f"file:{node.database()}?mode=ro", uri=True, timeout=20)) as connection:
        return {name for (name,) in connection.execute("SELECT name FROM sqlite_master")}


@pytest.mark.slow
def test_from_the_first_to_the_last_migration(static_cluster: StaticCluster) -> None:
    primary, replica, other = static_cluster.nodes
    with Running(replica, "litefs_migrate") as waiting:
        assert waiting.next_line() == f"Waiting: {MISSING} {MIGRATE_PRIMARY}"
        succeed(primary, "migrate", "contenttypes")
        line = waiting.next_line()
        while "auth" not in line:
            line = waiting.next_line()
        assert line.startswith("Waiting: database 'default' (db.sqlite3) lacks auth.0001_initial and ")
        assert line.endswith(f" more. {MIGRATE_PRIMARY}")
        assert succeed(primary, "litefs_migrate").splitlines()[-1] == "Database 'default' has all migrations."
        code, said = waiting.end()
        assert code == 0
        assert said.splitlines()[-1] == "Database 'default' has all migrations."
    assert "auth_user" in tables(replica)
    # Once more, with nothing to do.
    assert "No migrations to apply." in succeed(primary, "litefs_migrate")
    assert succeed(other, "litefs_migrate") == "Database 'default' has all migrations.\n"
    assert succeed(other, "litefs_migrate", "-v", "0") == ""


def test_a_replica_gives_up_after_the_timeout(static_cluster: StaticCluster) -> None:
    replica = static_cluster.nodes[1]
    error = fail(replica, "litefs_migrate", "--timeout", "1")
    assert error == f"CommandError: Timed out after 1 s: {MISSING} {MIGRATE_PRIMARY}\n"
    succeed(static_cluster.primary, "migrate", "contenttypes")
    static_cluster.wait_equal()
    error = fail(replica, "litefs_migrate", "--timeout", "0")
    assert error.startswith(
        "CommandError: Timed out after 0 s: database 'default' (db.sqlite3) lacks auth.0001_initial"
    )


# The command's clock runs 1000 times faster.
HOURS = """
import sys, time, types
from django.core.management import call_command
from litefs_django.management.commands import litefs_migrate
litefs_migrate.time = types.SimpleNamespace(monotonic=lambda: time.monotonic() * 1000, sleep=time.sleep)
call_command("litefs_migrate", stdout=sys.stdout)
"""


def test_a_replica_waits_for_hours(static_cluster: StaticCluster) -> None:
    """A replica that gave up would stop voting, and the primary could lose its role during a long migration."""
    primary, replica = static_cluster.nodes[:2]
    with Running(replica, "litefs_migrate", args=python(replica, HOURS)["args"]) as waiting:
        assert waiting.next_line() == f"Waiting: {MISSING} {MIGRATE_PRIMARY}"
        succeed(primary, "litefs_migrate")
        code, said = waiting.end()
        assert code == 0
        assert said.splitlines()[-1] == "Database 'default' has all migrations."


@pytest.mark.parametrize("seconds", ["-1", "nan"])
def test_invalid_timeouts(static_cluster: StaticCluster, seconds: str) -> None:
    error = fail(static_cluster.primary, "litefs_migrate", f"--timeout={seconds}")
    assert error == f"CommandError: --timeout {seconds}: give 0 or more seconds.\n"


def checked(node: LiteFSNode) -> tuple[int, list[str]]:
    """Return the exit code and the lines of `litefs_migrate --check`."""
    code, output, errors = run(node, "litefs_migrate", "--check")
    return code, [*output.splitlines(), *errors.splitlines()]


@pytest.mark.slow
def test_checking(static_cluster: StaticCluster) -> None:
    primary, replica, third = static_cluster.nodes
    nothing = [f"{node}: db.sqlite3 lacks migrations, as on this node." for node in ("node1", "node2", "node3")]
    assert checked(primary) == (1, [f"node1: {MISSING} Run litefs_migrate.", nothing[1], nothing[2]])
    assert checked(replica) == (1, [f"node2: {MISSING} {MIGRATE_PRIMARY}", nothing[0], nothing[2]])
    assert [node.database().exists() for node in static_cluster.nodes] == [False] * 3
    succeed(primary, "migrate", "contenttypes")
    code, (line, *others) = checked(primary)
    assert code == 1
    assert line.startswith("node1: database 'default' (db.sqlite3) lacks auth.0001_initial and ")
    assert others == nothing[1:]
    # A node that is ahead of this one may have them.
    with closing(sqlite3.connect(third.database(), isolation_level=None)) as reader:
        static_cluster.wait_equal()
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM django_migrations").fetchall()
        write(primary, "CREATE TABLE sooner (x)")
        wait_until(lambda: replica.position() == primary.position(), "the second node has it")
        assert [line.split(":")[0] for line in checked(third)[1]] == ["node3"]
    static_cluster.wait_equal()
    succeed(primary, "litefs_migrate")
    static_cluster.wait_equal()
    assert [checked(node) for node in static_cluster.nodes] == [(0, ["All nodes have all migrations."])] * 3
    # A reader keeps the third node behind.
    with closing(sqlite3.connect(third.database(), isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM django_migrations").fetchall()
        write(primary, "CREATE TABLE later (x)")
        wait_until(lambda: replica.position() == primary.position(), "the second node has it")
        assert checked(primary) == checked(replica) == (1, ["node3: db.sqlite3 is behind this node."])
    static_cluster.wait_equal()
    # A node that is down is not checked.
    third.kill()
    code, lines = checked(replica)
    assert (code, lines[0]) == (0, "All nodes have all migrations (node3 not checked).")
    assert lines[1].startswith("node3 was not checked: http://127.0.0.1:")


@pytest.mark.slow
def test_litefs_starts_during_the_wait(static_cluster: StaticCluster) -> None:
    primary, replica = static_cluster.nodes[:2]
    succeed(primary, "litefs_migrate")
    static_cluster.wait_equal()
    replica.kill()
    with Running(replica, "litefs_migrate") as waiting:
        assert "Transport endpoint is not connected" in waiting.next_line()
        replica.unmount()
        assert f"LiteFS is not mounted at {replica.mount} on node 'node2'" in waiting.next_line()
        assert os.listdir(replica.mount) == []
        replica.start()
        code, text = waiting.end()
        assert code == 0, text


BROKEN = """
from django.db import migrations
class Migration(migrations.Migration):
    operations = [migrations.RunSQL("CREATE TABLE made (x)"), migrations.RunSQL("CREATE NONSENSE")]
"""
# A migration that waits for a file `go` in its directory, after it has created a table.
SLOW = """
import time
from pathlib import Path
from django.db import migrations, models, transaction
def stop(apps, schema_editor):
    Path(__file__).with_name("begun").touch()
    while not Path(__file__).with_name("go").exists():
        time.sleep(0.01)
def stop_after_commit(apps, schema_editor):
    transaction.on_commit(lambda: stop(apps, schema_editor))
class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel("Made", [("x", models.IntegerField(db_index=True))], options={"db_table": "made"}),
        migrations.RunPython(stop),
    ]
"""
NOT_ATOMIC = SLOW + "    atomic = False\n"
# Django itself would record this one after `stop`, because it creates the index last.
AFTER_COMMIT = SLOW.replace("RunPython(stop)", "RunPython(stop_after_commit)")


def project(directory: Path, migration: str) -> dict[str, str]:
    """Return the environment of a project with this migration."""
    (directory / "changes").mkdir()
    (directory / "changes" / "__init__.py").touch()
    (directory / "changes" / "0001_initial.py").write_text(migration)
    settings = "from tests.cluster.project_settings import *\nMIGRATION_MODULES = {'cluster': 'changes'}"
    (directory / "project.py").write_text(settings)
    return {"DJANGO_SETTINGS_MODULE": "project", "PYTHONPATH": f"{ROOT}:{directory}"}


def test_a_migration_that_fails(static_cluster: StaticCluster, tmp_path: Path) -> None:
    """Nodes that wait for it fail, too. Once the cause is fixed, it continues with the operation that failed."""
    primary, replica = static_cluster.nodes[:2]
    environment = project(tmp_path, BROKEN)

    def migrate(node: LiteFSNode) -> subprocess.CompletedProcess[str]:
        command = manage(node, "litefs_migrate")
        return subprocess.run(**command | {"env": command["env"] | environment}, capture_output=True, check=False)

    failure = 'Migration cluster.0001_initial failed: near "NONSENSE": syntax error\n'
    assert migrate(primary).stderr.endswith(f"{failure}It was rolled back.\n")
    assert "made" not in tables(primary)
    static_cluster.wait_equal()
    migration = tmp_path / "changes" / "0001_initial.py"
    migration.write_text(BROKEN + "    atomic = False\n")
    with Running(replica, "litefs_migrate", env=manage(replica)["env"] | environment) as waiting:
        assert "lacks cluster.0001_initial" in waiting.next_line()
        ended = migrate(primary)
        assert ended.returncode == 1
        assert (
            f"{failure}The migration has atomic = False, and operation 'cluster.0001_initial 2: Raw SQL" in ended.stderr
        )
        code, said = waiting.end()
        assert (code, said.splitlines()) == (
            1,
            [f"CommandError: The primary could not migrate. {failure.rstrip()}", ended.stderr.splitlines()[-1]],
        )
    migration.write_text(migration.read_text().replace("CREATE NONSENSE", "CREATE TABLE sense (x)"))
    assert migrate(primary).returncode == 0
    assert {"made", "sense"} <= tables(primary)
    with closing(sqlite3.connect(primary.database())) as connection:
        records = connection.execute("SELECT app FROM django_migrations WHERE app LIKE 'litefs%'")
        assert records.fetchall() == []


@pytest.mark.parametrize("migration", [SLOW, pytest.param(NOT_ATOMIC, marks=pytest.mark.slow)], ids=["atomic", "other"])
def test_two_at_once(static_cluster: StaticCluster, tmp_path: Path, migration: str) -> None:
    """The second one waits for the first, and does not run its migrations again."""
    primary = static_cluster.primary
    environment = manage(primary)["env"] | project(tmp_path, migration)
    with Running(primary, "litefs_migrate", env=environment) as first:
        first.wait_until((tmp_path / "changes" / "begun").exists, "it is in the middle")
        with Running(primary, "litefs_migrate", env=environment) as second:
            assert second.next_line() == "Waiting: another litefs_migrate is migrating database 'default'."
            (tmp_path / "changes" / "go").touch()
            assert first.end()[0] == 0
            code, said = second.end()
            assert code == 0, said
            assert "No migrations to apply." in said


def test_litefs_is_killed_during_a_migration(static_cluster: StaticCluster, tmp_path: Path) -> None:
    """The current migration is rolled back. When LiteFS is back, it runs again."""
    primary = static_cluster.primary
    environment = manage(primary)["env"] | project(tmp_path, SLOW)
    with Running(primary, "litefs_migrate", env=environment) as migrating:
        migrating.wait_until((tmp_path / "changes" / "begun").exists, "it is in the middle")
        primary.kill()
        primary.start()
        (tmp_path / "changes" / "go").touch()
        code, said = migrating.end()
    assert code == 0, said
    assert "Waiting: the migration of database 'default' was interrupted: " in said
    assert {"made", "auth_user"} <= tables(primary)


@pytest.mark.parametrize("migration", [NOT_ATOMIC, AFTER_COMMIT])
def test_the_next_run_continues(static_cluster: StaticCluster, tmp_path: Path, migration: str) -> None:
    """The command is killed when a part of the migration is committed."""
    primary = static_cluster.primary
    environment = manage(primary)["env"] | project(tmp_path, migration)
    with Running(primary, "litefs_migrate", env=environment) as migrating:
        migrating.wait_until((tmp_path / "changes" / "begun").exists, "it is in the middle")
    assert "made" in tables(primary)
    (tmp_path / "changes" / "go").touch()
    succeed(primary, "litefs_migrate", env=environment)
    assert any(name.startswith("made_x_") for name in tables(primary)), "the index is missing"


def test_code_of_the_project(static_cluster: StaticCluster, tmp_path: Path) -> None:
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
    environment = project(tmp_path, NOT_ATOMIC)
    with (tmp_path / "project.py").open("a") as settings:
        settings.write("\nINSTALLED_APPS = ['tests.cluster', 'litefs_django', 'shop']")
    (tmp_path / "changes" / "go").touch()
    primary = static_cluster.primary
    output = succeed(primary, "litefs_migrate", env=manage(primary)["env"] | environment)
    assert "['CreateModel', 'RunPython']" in output


def test_schema_changes_without_a_state_are_rolled_back(static_cluster: StaticCluster, tmp_path: Path) -> None:
    """Otherwise the next run would fail with "table already exists"."""
    migration = """
from django.db import migrations, models
made = migrations.CreateModel("Made", [("x", models.IntegerField())], options={"db_table": "made"})
same = migrations.CreateModel("Same", [("x", models.IntegerField())], options={"db_table": "made"})
class Migration(migrations.Migration):
    atomic = False
    operations = [migrations.SeparateDatabaseAndState([made, same])]
"""
    primary = static_cluster.primary
    environment = manage(primary)["env"] | project(tmp_path, migration)
    result = subprocess.run(
        **manage(primary, "litefs_migrate") | {"env": environment}, capture_output=True, timeout=60, check=False
    )
    assert 'table "made" already exists' in result.stderr
    assert "made" not in tables(primary)


@pytest.mark.consul
def test_a_replica_that_becomes_the_primary_migrates(consul_cluster: ConsulCluster) -> None:
    first, second = consul_cluster.nodes[:2]
    succeed(first, "migrate", "contenttypes")
    consul_cluster.wait_equal()
    with Running(second, "litefs_migrate") as waiting:
        assert "lacks auth.0001_initial" in waiting.next_line()
        consul_cluster.promote(second)
        code, text = waiting.end()
        assert code == 0, text
    consul_cluster.wait_equal()
    assert all("auth_user" in tables(node) for node in consul_cluster.nodes)


@pytest.mark.consul
def test_a_primary_that_loses_its_role_waits(consul_cluster: ConsulCluster, tmp_path: Path) -> None:
    """The role changes during a migration. The new primary runs it instead."""
    first, second = consul_cluster.nodes[:2]
    environment = project(tmp_path, SLOW)
    with Running(first, "litefs_migrate", env=manage(first)["env"] | environment) as migrating:
        migrating.wait_until((tmp_path / "changes" / "begun").exists, "it is in the middle")
        wait_until(lambda: first.position() == second.position(), "the second node has all that is committed")
        change = threading.Thread(target=consul_cluster.promote, args=(second,))
        change.start()
        wait_for(second.is_primary, "the second node is the primary", consul_cluster.nodes)
        # The first node follows when its transaction has ended.
        (tmp_path / "changes" / "go").touch()
        change.join()
        line = migrating.next_line()
        while "Waiting: " not in line:
            line = migrating.next_line()
        assert "cannot be written on node 'node1'" in line
        succeed(second, "litefs_migrate", env=manage(second)["env"] | environment)
        assert migrating.end()[0] == 0
    consul_cluster.wait_equal()
    assert all({"made", "auth_user"} <= tables(node) for node in consul_cluster.nodes)
