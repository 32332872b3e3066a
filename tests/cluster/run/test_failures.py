"""Failures under litefs_run: killed processes, lost mounts, unusual environments."""

from __future__ import annotations

import os
import re
import signal
import sqlite3
import stat
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import pytest

from litefs_django._litefs.system.file_lock import FileLock, commit_lock_path, writer_lock_path
from tests.cluster.nodes import search_path
from tests.cluster.run.applications import IDLE, READER, WRITERS, WRITTEN, python
from tests.cluster.run.conftest import StartNodes
from tests.cluster.run.nodes import DATABASE, SupervisedNode
from tests.machine import free_ports, mount_points, suspend, unmount
from tests.verdicts import check_duration

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_litefs_killed_under_a_reader(node: SupervisedNode) -> None:
    """The application keeps running and reconnects. Files that LiteFS has not finished are deleted."""
    node.start_and_wait("--migrate", application=python(READER))
    node.wait_for_line("connected after")
    application = node.application_process()
    unfinished = node.data / "dbs" / DATABASE / "ltx" / "00000000000000ff-00000000000000ff.ltx.42.tmp"
    unfinished.touch()
    for count in (1, 2):
        generation = node.node_file.generation()
        node.litefs_process().kill()
        node.wait_for_line("LiteFS exited: SIGKILL", count=count)
        node.wait_for_line("connected after", count=count + 1)
        assert node.is_up()
        assert node.node_file.generation() != generation
        assert not unfinished.exists()
    assert application.is_running()
    # A statement in flight can hang for SQLite's 10 s, once per kill.
    slow = [line for line in node.found("app | ") if float(re.search(r"after ([\d.]+) s", line)[1]) > 1]  # type: ignore[index]
    assert len(slow) <= 2, node.output()
    assert node.stop() == 0
    node.assert_nothing_left()


@pytest.mark.slow
def test_litefs_hangs(node: SupervisedNode) -> None:
    """It is restarted, also without a lease that could expire. SIGSTOP stands for LiteFS's deadlock, which is rare."""
    node.start_and_wait("--migrate", application=python(READER))
    node.wait_for_line("connected after")
    suspend(node.litefs_process().pid)
    node.wait_for_line("LiteFS has not responded for")
    node.wait_for_line("LiteFS exited: SIGKILL")
    node.wait_for_line("connected after", count=2)
    assert node.is_primary()
    assert node.stop() == 0
    node.assert_nothing_left()


@pytest.mark.slow
def test_vacuum_without_django(node: SupervisedNode) -> None:
    """LiteFS would not replicate any later transaction."""
    node.start_and_wait()

    def execute(*statements: str) -> list[tuple[object]]:
        with closing(sqlite3.connect(node.mount / DATABASE, isolation_level=None, timeout=20)) as connection:
            return [row for statement in statements for row in connection.execute(statement)]

    execute("PRAGMA journal_mode = WAL", "CREATE TABLE t (x)", "INSERT INTO t VALUES (randomblob(3000000))")
    execute("DELETE FROM t")
    execute("VACUUM")
    node.wait_for_line("Do not run VACUUM")
    node.wait_for_line("LiteFS exited: SIGKILL")
    node.wait_for(node.is_up, "LiteFS is back")
    execute("INSERT INTO t VALUES (1)")
    assert execute("SELECT x FROM t") == [(1,)]
    assert execute("PRAGMA integrity_check") == [("ok",)]
    assert node.stop() == 0


def test_statement_that_hangs_on_a_killed_litefs_does_not_block_others(node: SupervisedNode) -> None:
    """The test itself holds the locks, as a COMMIT that hangs."""
    node.start_and_wait()
    paths = [writer_lock_path(node.run_path, DATABASE), commit_lock_path(node.run_path, DATABASE)]
    with ExitStack() as stack:
        for path in paths:
            assert stack.enter_context(closing(FileLock(path))).acquire(1)
        generation = node.node_file.generation()
        node.litefs_process().kill()
        node.wait_for(lambda: node.is_up() and node.node_file.generation() != generation, "LiteFS is back")
        for path in paths:
            assert stack.enter_context(closing(FileLock(path))).acquire(0)
            assert stat.S_IMODE(path.stat().st_mode) == 0o644
        assert not [each for each in node.run_path.iterdir() if each.name.startswith(".") and each.is_file()]
    assert node.stop() == 0
    node.assert_nothing_left()


def test_restart_delay_of_litefs_grows(node: SupervisedNode) -> None:
    node.start_and_wait()
    restarts: list[float] = []
    for count in range(2, 6):
        killed = time.monotonic()
        node.litefs_process().kill()
        node.wait_for_line("litefs_run | LiteFS mounted", count=count)
        restarts.append(time.monotonic() - killed)
    assert restarts[0] < 0.5 < restarts[3] < 3, restarts
    assert node.stop() == 0


@pytest.mark.slow
def test_unmount_under_writers(node: SupervisedNode) -> None:
    """LiteFS is mounted again, no plain file is created, and no acknowledged write is lost."""
    node.start("--migrate", application=python(WRITERS, "4"))
    node.wait_for_line("app | wrote", count=20)
    generation = node.node_file.generation()
    unmount(node.mount)
    node.wait_for_line("was unmounted by another process")
    node.wait_for(lambda: node.is_up() and node.node_file.generation() != generation, "mounted again")
    node.wait_for_line("app | wrote", count=len(node.found("app | wrote")) + 20)
    assert node.stop() == 0
    assert not list(node.mount.iterdir())
    acknowledged = {line.split()[-1] for line in node.found("app | wrote")}
    node.start(application=python(WRITTEN))
    assert node.wait() == 0
    assert acknowledged <= {line.split()[-1] for line in node.found("app | has")}


def test_supervisor_killed(node: SupervisedNode) -> None:
    """No process is left, and the next start removes the dead mount."""
    node.start_and_wait("--on-primary", " ".join(["sleep", "1000"]))
    node.wait_for_line("primary-1 started")
    processes = node.children()
    assert len(processes) == 3
    node.kill()
    node.wait_for(lambda: not any(process.is_running() for process in processes), "all processes have exited")
    assert str(node.mount) in mount_points()
    node.start_and_wait()
    assert node.is_up()
    assert node.stop() == 0
    node.assert_nothing_left()


def test_stacked_dead_mounts(node: SupervisedNode) -> None:
    node.start_and_wait()
    config = (node.run_path / "litefs.yml").read_text()
    config = config.replace(str(node.data), f"{node.data}2").replace(str(node.http_port), str(free_ports(1)[0]))
    (node.directory / "second.yml").write_text(config)
    with subprocess.Popen(
        [node.binary, "mount", "-config", node.directory / "second.yml", "-skip-unmount"],
        env={"PATH": search_path(node.directory)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as litefs:
        node.wait_for(lambda: mount_points().count(str(node.mount)) == 2, "a second mount over the first")
        litefs.kill()
    node.kill()
    assert mount_points().count(str(node.mount)) == 2
    node.start_and_wait()
    assert node.stop() == 0
    node.assert_nothing_left()


def test_application_killed(node: SupervisedNode) -> None:
    """litefs_run exits with its exit code, and stops its workers."""
    code = f"import subprocess, sys; subprocess.Popen([sys.executable, '-c', {IDLE!r}]).wait()"
    node.start_and_wait(application=python(code))
    application = node.application_process()
    (worker,) = application.children()
    node.children()
    application.kill()
    assert node.wait() == 128 + signal.SIGKILL
    assert not worker.is_running()
    assert node.found("app | got SIGTERM")
    node.assert_nothing_left()


@pytest.mark.slow
@pytest.mark.parametrize("who", ["supervisor", "application"])
@pytest.mark.ci_variants("supervisor")  # test_kill_points.py kills the writers
def test_killed_under_writers(node: SupervisedNode, who: str) -> None:
    """No acknowledged write is lost."""
    acknowledged: set[str] = set()
    node.start("--migrate", application=["true"])
    assert node.wait() == 0
    for _ in range(3):
        node.start_and_wait(application=python(WRITERS, "4"))
        node.wait_for_line("app | wrote", count=20)
        if who == "supervisor":
            processes = node.children()
            node.kill()
            node.wait_for(lambda before=processes: not any(each.is_running() for each in before), "all have exited")  # type: ignore[misc]
        else:
            node.application_process().kill()
            assert node.wait() == 128 + signal.SIGKILL
        acknowledged |= {line.split()[-1] for line in node.found("app | wrote")}
    node.start(application=python(WRITTEN))
    assert node.wait() == 0
    assert acknowledged <= {line.split()[-1] for line in node.found("app | has")}
    node.assert_nothing_left()


def test_sigbus(node: SupervisedNode) -> None:
    """SQLite maps the -shm file into memory, so an exit of LiteFS can kill readers with SIGBUS."""
    worker = f"{sys.executable} -c 'import time; print(\"worker\", flush=True); time.sleep(1000)'"
    node.start_and_wait("--on-primary", worker)
    node.wait_for_line("primary-1 | worker")
    litefs = node.litefs_process().pid
    for process in node.children():
        if process.pid != litefs:
            process.send_signal(signal.SIGBUS)
    node.wait_for_line("application exited: SIGBUS")
    node.wait_for_line("app | application runs", count=2)
    node.wait_for_line("primary-1 | worker", count=2)
    assert node.stop() == 0


@pytest.mark.slow
def test_replica_waits_for_its_primary(start_nodes: StartNodes) -> None:
    """It logs the reason every second. SIGTERM stops it, although LiteFS itself ignores SIGTERM then."""
    primary, replica = start_nodes(2)
    replica.start()
    for second in range(1, 4):
        replica.wait_for_line(f"({second} s)")
    url = f"http://127.0.0.1:{replica.litefs['NODES']['node1']['HTTP_PORT']}/info"
    assert replica.found(f"litefs_run | waiting for node1, the PRIMARY: {url} did not answer: Connection refused (3 s)")
    assert not replica.found("app |")
    litefs = replica.litefs_process()
    stopped = time.monotonic()
    assert replica.stop() == 0
    check_duration(time.monotonic() - stopped, below=2)
    assert not litefs.is_running()
    replica.assert_nothing_left()
    replica.start()
    replica.wait_for_line("(1 s)")
    primary.start_and_wait()
    replica.wait_for_line("app | application runs")
    replica.wait_for_line("this node is a replica of node1")
    # A restarted LiteFS serves its data even without a primary.
    primary.kill()
    replica.litefs_process().kill()
    replica.wait_for_line("litefs_run | LiteFS mounted", count=2)
    assert replica.is_up()
    assert replica.stop() == 0
    assert primary.process is not None
    primary.clean_up()


def test_blocked_stdout(node: SupervisedNode) -> None:
    """The supervisor keeps running: it updates the node file and restarts LiteFS."""
    flood = "while True: print('x' * 1000)"
    node.environment["LITEFS_TEST_LITEFS"] = node.litefs_json()
    node.process = subprocess.Popen(
        node.command(application=python(flood)),
        cwd=node.directory.parent,
        env=node.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    node.wait_for(node.is_up, "LiteFS mounted")
    generation = node.node_file.generation()
    node.wait_for(lambda: node.application_process().status() == psutil.STATUS_SLEEPING, "its pipe is full")
    node.litefs_process().kill()
    node.wait_for(lambda: node.is_up() and node.node_file.generation() != generation, "LiteFS is back")
    node.process.terminate()
    output, _ = node.process.communicate(timeout=20)
    assert node.process.returncode == 0
    assert set(re.findall(r"^(\S+) \| ", output, re.MULTILINE)) <= {"app", "litefs", "litefs_run"}


@pytest.mark.slow
def test_without_fusermount3(node: SupervisedNode) -> None:
    """As root, the bundled fusermount3 mounts and unmounts, also after a crash."""
    node.environment["PATH"] = "/nonexistent"
    node.start_and_wait()
    assert (node.run_path / "bin" / "fusermount3").exists()
    node.litefs_process().kill()
    node.wait_for_line("litefs_run | LiteFS mounted", count=2)
    node.kill()
    node.start_and_wait()
    assert node.stop() == 0
    node.assert_nothing_left()


# Creates five orphaned processes.
ORPHANS = """
import os, time
for _ in range(5):
    if os.fork() == 0:
        if os.fork() == 0:
            time.sleep(0.1)
        os._exit(0)
for _ in range(5):
    os.wait()
"""


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [["unshare", "--pid", "--fork"], ["unshare", "--pid", "--fork", "--mount-proc"]])
def test_as_pid_1(node: SupervisedNode, prefix: list[str]) -> None:
    """The supervisor reaps orphans."""
    node.start_and_wait(application=python(ORPHANS + IDLE), prefix=prefix)
    (supervisor,) = psutil.Process(node.pid).children()
    assert f"NSpid:\t{supervisor.pid}\t1\n" in Path(f"/proc/{supervisor.pid}/status").read_text()
    node.wait_for(lambda: len(supervisor.children()) == 2, "only LiteFS and the application are left")
    node.children()
    supervisor.send_signal(signal.SIGTERM)
    assert node.wait() == 0
    node.assert_nothing_left()


def test_environment_reaches_the_application(node: SupervisedNode) -> None:
    node.environment |= {"ADDED": "$PATH and spaces"}
    node.start(application=python("import os; print(os.environ['ADDED'], os.getsid(0) == os.getpid(), os.getcwd())"))
    assert node.wait() == 0
    assert node.found(f"app | $PATH and spaces True {node.directory.parent}")
    assert os.getcwd() != str(node.directory.parent)
