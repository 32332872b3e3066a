"""`--on-primary` and `--migrate`, which depend on the node's role."""

from __future__ import annotations

import shlex
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.cluster.run.applications import IDLE, WRITERS, WRITTEN, python
from tests.cluster.run.conftest import StartNodes
from tests.cluster.run.nodes import SupervisedNode
from tests.cluster.test_migrate import SLOW, project
from tests.machine import suspend
from tests.verdicts import check_duration

# Commands for `--on-primary`; the second one ignores SIGTERM.
WORKER = shlex.join(python(IDLE))
IGNORE_SIGTERM_CODE = (
    "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready', flush=True); time.sleep(600)"
)
IGNORE_SIGTERM = shlex.join(python(IGNORE_SIGTERM_CODE))
# Starts a process that ends when a file exists.
STARTS_PROCESS_CODE = """
import os, sys, time
is_parent = os.fork()
if is_parent:
    print("runs", flush=True)
while is_parent or not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
"""


def worker_of(node: SupervisedNode, code: str) -> list[psutil.Process]:
    found = []
    for process in node.children():
        # It may have exited.
        with suppress(psutil.NoSuchProcess):
            if process.ppid() == node.pid and code in " ".join(process.cmdline()):
                found.append(process)
    return found


@pytest.mark.slow
@pytest.mark.cluster
def test_restart_delay_of_a_command_grows(start_nodes: StartNodes) -> None:
    node, replica = start_nodes(2)
    marked = WORKER + " 0 worker"
    node.start_and_wait("--on-primary", marked, shlex.join(python("print('done')")))
    replica.start_and_wait("--on-primary", marked)
    node.wait_for_line("primary-1 | application runs")
    for count in range(2, 5):
        worker_of(node, "0 worker")[0].kill()
        node.wait_for_line("primary-1 | application runs", count=count)
    node.wait_for_line("primary-2 | done", count=4)
    ended = len(node.found("primary-2 exited: exit code 0"))
    assert 3 <= ended < 10
    # The command survives a restart of LiteFS.
    worker = worker_of(node, "0 worker")[0]
    node.litefs_process().kill()
    node.wait_for_line("LiteFS mounted", count=2)
    node.wait_for_line("application running, this node is the primary", count=2)
    assert worker.is_running()
    assert node.stop() == 0
    assert not replica.found("primary-1")
    assert replica.stop() == 0
    node.assert_nothing_left()


@pytest.mark.cluster
def test_command_stops_while_litefs_hangs(start_nodes: StartNodes) -> None:
    """Another node could be the primary meanwhile."""
    (node,) = start_nodes(1)
    node.start_and_wait("--on-primary", WORKER)
    node.wait_for_line("primary-1 | application runs")
    litefs = node.litefs_process()
    suspend(litefs.pid)
    node.wait_for_line("primary-1 exited")
    assert node.node_file.generation() is not None
    litefs.resume()
    node.wait_for_line("primary-1 | application runs", count=2)
    suspend(litefs.pid)
    started = time.monotonic()
    assert node.stop() == 0
    check_duration(time.monotonic() - started, below=8)
    node.assert_nothing_left()


@pytest.mark.slow
@pytest.mark.cluster
def test_processes_of_commands_after_a_kill_of_litefs_run(start_nodes: StartNodes, tmp_path: Path) -> None:
    """The next litefs_run waits until they have ended, and litefs_status says how to find them."""
    (node,) = start_nodes(1)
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


@pytest.mark.consul
def test_commands_follow_the_role(consul_nodes: list[SupervisedNode]) -> None:
    first, second = consul_nodes
    first.litefs["STOP_TIMEOUT"] = second.litefs["STOP_TIMEOUT"] = 10
    first.start_and_wait("--on-primary", WORKER, IGNORE_SIGTERM)
    first.wait_for_line("primary-1 | application runs")
    first.wait_for_line("primary-2 | ready")
    second.start_and_wait("--on-primary", WORKER)
    second.wait_for_line("this node is a replica of node1")
    assert not second.found("primary-1")
    second.promote()
    first.wait_for_line("primary-1 | got SIGTERM")
    second.wait_for_line("primary-1 | application runs")
    first.wait_for_line("primary-2 exited: SIGKILL")
    first.wait_for_line("this node is a replica of node2")
    first.promote()
    first.wait_for_line("primary-1 | application runs", count=2)
    second.wait_for_line("primary-1 | got SIGTERM")
    assert second.stop() == 0
    assert first.stop() == 0
    first.assert_nothing_left()


@pytest.mark.consul
def test_clean_stop_of_the_primary_loses_nothing(consul_nodes: list[SupervisedNode]) -> None:
    """The new primary has every acknowledged row."""
    first, second = consul_nodes
    first.start("--migrate", application=python(WRITERS, "4"))
    first.wait_for_line("app | wrote")
    second.start_and_wait("--migrate")
    first.wait_for_line("app | wrote", count=100)
    assert first.stop() == 0
    acknowledged = {line.split()[-1] for line in first.found("app | wrote")}
    second.wait_for_line("this node is the primary")
    with second.popen(python(WRITTEN), stdout=subprocess.PIPE) as reader:
        output, _ = reader.communicate()
    assert acknowledged <= {line.split()[-1] for line in output.splitlines()}
    assert second.stop() == 0


@pytest.mark.cluster
@pytest.mark.slow
def test_replica_waits_for_the_primarys_migrations(start_nodes: StartNodes) -> None:
    primary, replica = start_nodes(2)
    primary.start_and_wait()
    replica.start("--migrate", application=python(WRITTEN))
    replica.wait_for_line("litefs_run | waiting for the primary's migrations (2 s)")
    assert not replica.found("app |")
    assert primary.stop() == 0
    primary.start_and_wait("--migrate")
    assert primary.found("migrate |   Applying auth.0001_initial... OK")
    assert replica.wait() == 0, replica.output()
    assert not replica.found("Applying")
    assert primary.stop() == 0


# litefs_run with a short timeout for migrations.
SHORT_TIMEOUT = """
import json, os, sys
from litefs_django._litefs.start import launch
from litefs_django._litefs.config.parse import parse_settings
settings = parse_settings(json.loads(os.environ["LITEFS_TEST_LITEFS"]), {"default": "db.sqlite3"})
migrate = (sys.executable, "-m", "django", "litefs_migrate", "--timeout", "1")
path = launch.prepare(settings, ("true",), migrate=migrate)
os.execv(sys.executable, [sys.executable, "-m", "litefs_django._litefs.supervisor", path])
"""


@pytest.mark.slow
@pytest.mark.cluster
def test_migrations_that_never_arrive(start_nodes: StartNodes) -> None:
    primary, replica = start_nodes(2)
    primary.start_and_wait()
    with replica.popen(python(SHORT_TIMEOUT), stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        output, _ = process.communicate(timeout=30)
    assert process.returncode == 1
    assert "migrate | CommandError: Timed out after 1 s: database 'default' (db.sqlite3) does not exist" in output
    assert "litefs_run | The migrations failed" in output
    replica.assert_nothing_left()
    assert primary.stop() == 0


@pytest.mark.cluster
def test_sigterm_while_waiting_for_migrations(start_nodes: StartNodes) -> None:
    primary, replica = start_nodes(2)
    primary.start_and_wait()
    replica.start("--migrate")
    replica.wait_for_line("waiting for the primary's migrations")
    assert replica.stop() == 0
    replica.assert_nothing_left()
    assert primary.stop() == 0


@pytest.mark.cluster
def test_failing_migration(start_nodes: StartNodes) -> None:
    (node,) = start_nodes(1)
    node.environment["LITEFS_TEST_OPTIONS"] = '{"no_such_option": 1}'
    node.start("--migrate")
    assert node.wait() == 1
    assert node.found("litefs_run | The migrations failed. ")
    assert not node.found("app |")
    node.assert_nothing_left()


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("is_killed", [False, True])
def test_litefs_killed_during_a_migration(start_nodes: StartNodes, tmp_path: Path, is_killed: bool) -> None:
    """The migration is repeated, also if LiteFS's exit killed its process with SIGBUS (simulated)."""
    (node,) = start_nodes(1)
    node.environment |= project(tmp_path, SLOW)
    node.start("--migrate", application=python(WRITTEN))
    begun, go = (tmp_path / "changes" / name for name in ("begun", "go"))
    node.wait_for(begun.exists, "the migration is running")
    migration = node.application_process()
    node.litefs_process().kill()
    node.wait_for_line("LiteFS mounted", count=2)
    if is_killed:
        migration.send_signal(signal.SIGBUS)
        node.wait_for_line("litefs_migrate exited: SIGBUS")
    go.touch()
    assert node.wait(60) == 0, node.output()
    if not is_killed:
        assert node.found("Waiting: the migration of database 'default' was interrupted: ")
    assert node.found("migrate | Database 'default' has all migrations.")
    assert node.found("Applying cluster.0001_initial... OK")


# A migration that starts a process which ignores SIGTERM.
STARTS_PROCESS = f"""
import subprocess, sys
from pathlib import Path
from django.db import migrations
def leave(apps, schema_editor):
    code = {IGNORE_SIGTERM_CODE!r}
    process = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    process.stdout.readline()
    Path(__file__).with_name("left").write_text(str(process.pid))
class Migration(migrations.Migration):
    operations = [migrations.RunPython(leave)]
"""


@pytest.mark.slow
@pytest.mark.cluster
def test_processes_started_by_a_migration_are_stopped(start_nodes: StartNodes, tmp_path: Path) -> None:
    (node,) = start_nodes(1)
    node.environment |= project(tmp_path, STARTS_PROCESS)
    node.start("--migrate")
    node.wait_for_line("stopping processes started by the migrations")
    left = psutil.Process(int((tmp_path / "changes" / "left").read_text()))
    node.wait_for_line("app | application runs")
    assert not left.is_running() or left.status() == psutil.STATUS_ZOMBIE
    assert node.stop() == 0


@pytest.mark.cluster
def test_sigterm_during_a_migration(start_nodes: StartNodes, tmp_path: Path) -> None:
    (node,) = start_nodes(1)
    node.environment |= project(tmp_path, SLOW)
    node.start("--migrate")
    node.wait_for((tmp_path / "changes" / "begun").exists, "the migration is running")
    node.children()
    assert node.stop() == 0
    assert not node.found("app |")
    node.assert_nothing_left()


@pytest.mark.consul
def test_replica_that_becomes_primary_while_it_waits_for_migrations(consul_nodes: list[SupervisedNode]) -> None:
    first, second = consul_nodes
    first.start_and_wait()
    second.start("--migrate")
    second.wait_for_line("waiting for the primary's migrations")
    second.promote()
    second.wait_for_line("app | application runs")
    assert second.found("migrate |   Applying auth.0001_initial... OK")
    assert second.stop(number=signal.SIGTERM) == 0
    assert first.stop() == 0
