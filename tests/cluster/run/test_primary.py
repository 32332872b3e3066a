"""`--on-primary` and `--migrate`, which depend on the node's role."""

import shlex
import signal
import subprocess
from pathlib import Path

import psutil
import pytest

from tests.cluster.run.starting import run_once
from tests.support.applications import IGNORES_SIGTERM, python
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.migrations import SLOW, project
from tests.support.node import Node
from tests.support.processes import is_alive

FEW_MIGRATIONS = {"INSTALLED_APPS": ["django.contrib.sessions", "litefs_django", "tests.support.project"]}
# Starts a process that ends when a file exists.
STARTS_PROCESS_CODE = """
import os, sys, time
is_parent = os.fork()
if is_parent:
    print("runs", flush=True)
while is_parent or not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
"""


@pytest.mark.exhaustive
def test_processes_of_commands_after_a_kill_of_litefs_run(node: Node, tmp_path: Path) -> None:
    """The next litefs_run waits until they have ended, and litefs_status says how to find them."""
    end = tmp_path / "end"
    options = "--on-primary", shlex.join(python(STARTS_PROCESS_CODE, str(end)))
    node.start_and_wait(*options)
    node.wait_for_line("primary-1 | runs")
    node.kill()
    node.start_and_wait(*options)
    node.wait_for_line("waiting for processes of --on-primary commands")
    assert not node.found("primary-1")
    hint = f"fuser {node.run_path}/on_primary_lock"
    assert hint in node.run_command("litefs_status").stdout
    end.touch()
    node.wait_for_line("primary-1 | runs")
    assert hint not in node.run_command("litefs_status").stdout
    assert node.stop() == 0
    node.assert_nothing_left()


# Saves the result of its task after SIGTERM, like a worker of django-tasks.
SAVES_RESULT = """
import signal, time
import django
django.setup()
from tests.support.project.models import Tag
stopping = []
signal.signal(signal.SIGTERM, lambda *args: stopping.append(1))
print("task is running", flush=True)
while not stopping:
    time.sleep(0.01)
time.sleep(0.5)
Tag.objects.get_or_create(name="result")
"""


@pytest.mark.exhaustive
def test_commands_follow_the_role(make_cluster: MakeCluster) -> None:
    """Before a switchover, a task can save its result. A command that ignores SIGTERM is killed."""
    cluster = make_cluster(2, LEASE_TTL=LONG_LEASE, STOP_TIMEOUT=10)
    # It ignores SIGTERM only in its first run, so that the second switchover is fast.
    stubborn = f"import os, signal; os.path.exists('ran') and signal.pause(); os.mkdir('ran'); {IGNORES_SIGTERM}"
    cluster.start("--on-primary", shlex.join(python(SAVES_RESULT)), shlex.join(python(stubborn)))
    first, second = cluster.primary, cluster.replica
    first.wait_for_line("primary-2 | ready")
    assert not second.found("primary-1")
    for old, new in ((first, second), (second, first)):
        old.wait_for_line("primary-1 | task is running")
        new.succeed("litefs_promote")
        assert old.found("primary-1 exited: exit code 0")
        assert new.tags() == ["result"]
        old.wait_for_line(f"this node is a replica of {new.name}")
    assert first.found("primary-2 exited: SIGKILL")
    first.wait_for_line("primary-1 | task is running", count=2)
    assert second.stop() == first.stop() == 0
    first.assert_nothing_left()


@pytest.mark.slow
def test_replica_waits_for_the_primarys_migrations(make_cluster: MakeCluster) -> None:
    primary, replica = make_cluster(2, election="static", django=FEW_MIGRATIONS).nodes
    primary.start_and_wait("--bootstrap")
    replica.start("--migrate", application=["true"])
    replica.wait_for_line("litefs_run | waiting for the primary's migrations (2 s)")
    assert not replica.found("app |")
    assert primary.stop() == 0
    primary.start_and_wait("--migrate")
    assert primary.found("migrate |   Applying sessions.0001_initial... OK")
    assert replica.wait() == 0, replica.output()
    assert not replica.found("Applying")
    assert primary.stop() == 0


# litefs_run with a short timeout for migrations.
SHORT_TIMEOUT = """
import json, os, sys
from litefs_django.supervisor.start import launch
from litefs_django.conf.parse import parse_settings
settings = parse_settings(json.loads(os.environ["LITEFS_TEST_LITEFS"]), {"default": "db.sqlite3"})
migrate = (sys.executable, "-m", "django", "litefs_migrate", "--timeout", "1")
path = launch.prepare(settings, ("true",), migrate=migrate)
os.execv(sys.executable, [sys.executable, "-m", "litefs_django.supervisor", path])
"""


@pytest.mark.exhaustive
def test_migrations_that_never_arrive(make_cluster: MakeCluster) -> None:
    primary, replica = make_cluster(2, election="static").nodes
    primary.start_and_wait("--bootstrap")
    with replica.popen(python(SHORT_TIMEOUT), stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        output, _ = process.communicate(timeout=30)
    assert process.returncode == 1
    assert "migrate | CommandError: Timed out after 1 s: database 'default' (db.sqlite3) does not exist" in output
    assert "litefs_run | The migrations failed" in output
    replica.assert_nothing_left()
    assert primary.stop() == 0


@pytest.mark.exhaustive
def test_sigterm_while_waiting_for_migrations(make_cluster: MakeCluster) -> None:
    primary, replica = make_cluster(2, election="static").nodes
    primary.start_and_wait("--bootstrap")
    replica.start("--migrate")
    replica.wait_for_line("waiting for the primary's migrations")
    assert replica.stop() == 0
    replica.assert_nothing_left()
    assert primary.stop() == 0


def test_failing_migration(node: Node) -> None:
    node.django["DATABASE"] = {"OPTIONS": {"no_such_option": 1}}
    assert "litefs_run | The migrations failed. " in run_once(node, "--migrate", code=1)
    assert not node.found("app |")


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_killed", [False, True])
def test_litefs_killed_during_a_migration(node: Node, tmp_path: Path, is_killed: bool) -> None:
    """The migration is repeated, also if LiteFS's exit killed its process with SIGBUS (simulated)."""
    node.django |= FEW_MIGRATIONS
    node.environment |= project(tmp_path, SLOW)
    node.start("--migrate", application=["true"])
    begun, go = (tmp_path / "changes" / name for name in ("begun", "go"))
    node.wait_for(begun.exists, "the migration is running")
    migration = node.application_process()
    node.crash_litefs()
    if is_killed:
        migration.send_signal(signal.SIGBUS)
        node.wait_for_line("litefs_migrate exited: SIGBUS")
    go.touch()
    assert node.wait(60) == 0, node.output()
    if not is_killed:
        assert node.found("Waiting: the migration of database 'default' was interrupted: ")
    assert node.found("migrate | Database 'default' has all migrations")
    assert node.found("Applying cluster.0001_initial... OK")


# A migration that starts a process which ignores SIGTERM.
STARTS_PROCESS = f"""
import subprocess, sys
from pathlib import Path
from django.db import migrations
def leave(apps, schema_editor):
    code = {IGNORES_SIGTERM!r}
    process = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    process.stdout.readline()
    Path(__file__).with_name("left").write_text(str(process.pid))
class Migration(migrations.Migration):
    operations = [migrations.RunPython(leave)]
"""


@pytest.mark.exhaustive
def test_processes_started_by_a_migration_are_stopped(node: Node, tmp_path: Path) -> None:
    node.django |= FEW_MIGRATIONS
    node.environment |= project(tmp_path, STARTS_PROCESS)
    node.start("--migrate")
    node.wait_for_line("stopping processes started by the migrations")
    left = psutil.Process(int((tmp_path / "changes" / "left").read_text()))
    node.wait_ready()
    assert not is_alive(left)
    assert node.stop() == 0


@pytest.mark.slow
def test_sigterm_during_a_migration(node: Node, tmp_path: Path) -> None:
    node.django |= FEW_MIGRATIONS
    node.environment |= project(tmp_path, SLOW)
    node.start("--migrate")
    node.wait_for((tmp_path / "changes" / "begun").exists, "the migration is running")
    node.children()
    assert node.stop() == 0
    assert not node.found("app |")
    node.assert_nothing_left()
