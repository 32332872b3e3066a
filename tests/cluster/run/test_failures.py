"""Failures under litefs_run: killed processes, lost mounts, unusual environments."""

import os
import re
import resource
import signal
import stat
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil
import pytest

from litefs_django.cluster.peers.control import ask
from litefs_django.system.errors import SupervisorError
from litefs_django.system.file_lock import FileLock, commit_lock_path, writer_lock_path
from tests.support.applications import IDLE, READER, WRITERS, acknowledged, python
from tests.support.machine import mount_points, suspend, unmount
from tests.support.node import DATABASE, Node
from tests.support.plain import select, write


@pytest.mark.slow
def test_litefs_hangs(node: Node) -> None:
    """It is restarted, long before its lease expires. SIGSTOP stands for LiteFS's deadlock, which is rare."""
    node.start_and_wait(application=python(READER))
    suspend(node.litefs_process().pid)
    node.wait_for_line("LiteFS has not responded for")
    node.wait_for_line("LiteFS exited: SIGKILL")
    node.wait_for_line("s: connected", count=2)
    node.wait_for(node.is_primary, "it is the primary again")
    assert node.stop() == 0
    node.assert_nothing_left()


def fail_in_a_commit(node: Node) -> None:
    """Shrink the database, which makes LiteFS fail. Wait for a new LiteFS."""
    write(node, "PRAGMA journal_mode = WAL")
    write(node, "CREATE TABLE t (x)")
    write(node, "INSERT INTO t VALUES (randomblob(3000000))")
    write(node, "DELETE FROM t")
    with node.remounting():
        write(node, "VACUUM")


@pytest.mark.exhaustive
def test_vacuum_without_django(node: Node) -> None:
    """LiteFS would not replicate any later transaction."""
    node.start_and_wait()
    fail_in_a_commit(node)
    node.wait_for_line("Do not run VACUUM")
    node.wait_for_line("LiteFS exited: SIGKILL")
    node.wait_for(node.is_primary, "the node can write")
    write(node, "INSERT INTO t VALUES (1)")
    assert select(node.database(), "SELECT x FROM t") == [1]
    assert select(node.database(), "PRAGMA integrity_check") == ["ok"]
    assert node.stop() == 0


@pytest.mark.slow
def test_a_failed_litefs_is_restarted_while_stderr_blocks(node: Node, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "stderr")
    with open(os.open(pipe, os.O_RDWR | os.O_NONBLOCK), "wb", buffering=0) as filler, pipe.open("wb") as stderr:
        node.start(stderr=stderr)
        node.wait_for(node.is_primary, "the node can write")
        node.wait_for_line("application runs")
        with suppress(BlockingIOError):
            while True:
                os.write(filler.fileno(), b"\n")
        node.crash_litefs()  # logging this blocks the thread that writes to stderr
        node.wait_for(node.is_primary, "the node can write")
        fail_in_a_commit(node)
        assert node.stop() == 0


@pytest.mark.exhaustive
def test_statement_that_hangs_on_a_killed_litefs_does_not_block_others(running: Node) -> None:
    """The test itself holds the locks, as a COMMIT that hangs."""
    paths = [writer_lock_path(running.run_path, DATABASE), commit_lock_path(running.run_path, DATABASE)]
    with ExitStack() as stack:
        for path in paths:
            assert stack.enter_context(closing(FileLock(path))).acquire(1)
        running.crash_litefs()
        for path in paths:
            assert stack.enter_context(closing(FileLock(path))).acquire(0)
            assert stat.S_IMODE(path.stat().st_mode) == 0o644
        assert not [each for each in running.run_path.iterdir() if each.name.startswith(".") and each.is_file()]
    assert running.stop() == 0
    running.assert_nothing_left()


@pytest.mark.slow
def test_unmount_under_writers(node: Node) -> None:
    """LiteFS is mounted again, no plain file is created, and no acknowledged write is lost."""
    node.start(application=python(WRITERS, "4"))
    node.wait_for_line("app | wrote", count=20)
    with node.remounting():
        unmount(node.mount)
    node.wait_for_line("was unmounted by another process")
    node.wait_for_line("app | wrote", count=len(node.found("app | wrote")) + 20)
    assert node.stop() == 0
    assert not list(node.mount.iterdir())
    written = acknowledged(node.output())
    node.start_and_wait()
    assert written <= set(node.tags())


@pytest.mark.slow
def test_supervisor_killed(node: Node) -> None:
    """No process is left, and the next start removes the dead mount."""
    node.start_and_wait("--on-primary", "sleep 1000")
    node.wait_for(lambda: len(node.children()) == 4, "LiteFS, the lease process, the application and sleep run")
    node.kill()
    node.wait_for(lambda: not node.remaining(), "all processes have exited")
    with pytest.raises(SupervisorError, match=re.escape(str(node.run_path / "control"))):
        ask(node.run_path, "status", timeout=5)
    assert str(node.mount) in mount_points()
    node.start_and_wait()
    assert node.is_up()
    assert node.status()["role"] == "primary"
    assert node.stop() == 0
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_stacked_dead_mounts(node: Node) -> None:
    node.start_and_wait()
    config = (node.run_path / "litefs.yml").read_text()
    config = config.replace(str(node.data), f"{node.data}2").replace(
        node.litefs_url.removeprefix("http://"), "127.0.0.1:0"
    )
    config = config[: config.index("lease:")] + "lease: {type: static, candidate: true}"
    (node.directory / "second.yml").write_text(config)
    with subprocess.Popen(
        [node.litefs["BINARY"], "mount", "-config", node.directory / "second.yml", "-skip-unmount"],
        env={"PATH": os.environ["PATH"]},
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


@pytest.mark.slow
def test_application_killed(node: Node) -> None:
    """litefs_run exits with its exit code, and stops its workers."""
    code = f"import subprocess, sys; subprocess.Popen([sys.executable, '-c', {IDLE!r}]).wait()"
    node.start_and_wait(application=python(code))
    application = node.application_process()
    (worker,) = application.children()
    application.kill()
    assert node.wait() == 128 + signal.SIGKILL
    assert not worker.is_running()
    assert node.found("app | got SIGTERM")
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_killed_under_writers(node: Node) -> None:
    """No acknowledged write is lost."""
    written: set[str] = set()
    for part in ("supervisor", "application"):
        node.start(application=python(WRITERS, "4"))
        node.wait_for_line("app | wrote", count=20)
        node.children()
        node.processes(part)[0].kill()
        assert node.wait() == (128 + signal.SIGKILL if part == "application" else -signal.SIGKILL)
        node.wait_for(lambda: not node.remaining(), "all processes have exited")
        written |= acknowledged(node.output())
    node.start_and_wait()
    assert written <= set(node.tags())
    assert node.stop() == 0
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_sigbus(node: Node) -> None:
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


@pytest.mark.exhaustive
def test_blocked_stdout(node: Node) -> None:
    """The supervisor keeps running: it updates the node file and restarts LiteFS."""
    flood = "while True: print('x' * 1000)"
    node.start(application=python(flood), stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert node.process is not None
    node.wait_for(node.is_up, "LiteFS mounted")
    node.wait_for(lambda: node.application_process().status() == psutil.STATUS_SLEEPING, "its pipe is full")
    node.crash_litefs()
    node.process.terminate()
    output, _ = node.process.communicate(timeout=20)
    assert node.process.returncode == 0
    assert set(re.findall(r"^(\S+) \| ", output.decode(), re.MULTILINE)) <= {"app", "litefs", "litefs_run"}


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


@pytest.mark.exhaustive
@pytest.mark.parametrize("prefix", [["unshare", "--pid", "--fork"], ["unshare", "--pid", "--fork", "--mount-proc"]])
def test_as_pid_1(node: Node, prefix: list[str]) -> None:
    """The supervisor reaps orphans."""
    node.start_and_wait(application=python(ORPHANS + IDLE), prefix=prefix)
    (supervisor,) = psutil.Process(node.pid).children()
    assert f"NSpid:\t{supervisor.pid}\t1\n" in Path(f"/proc/{supervisor.pid}/status").read_text()
    node.wait_for(lambda: len(supervisor.children()) == 3, "only LiteFS, the lease and the application are left")
    node.children()
    supervisor.send_signal(signal.SIGTERM)
    assert node.wait() == 0
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_the_supervisor_survives_without_file_descriptors(running: Node) -> None:
    supervisor, application = psutil.Process(running.pid), running.application_process()
    limits = supervisor.rlimit(resource.RLIMIT_NOFILE)
    supervisor.rlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    running.wait_for_line("thread write-watch failed, retrying: OSError: [Errno 24]")
    with running.remounting():
        running.litefs_process().kill()
        running.wait_for(lambda: not running.is_up(), "the supervisor has noticed it")
        running.wait_for_line("cannot check the processes, retrying: [Errno 24]")
        supervisor.rlimit(resource.RLIMIT_NOFILE, limits)
    running.wait_for(running.is_primary, "it is the primary")
    running.tag("a")
    running.wait_for(lambda: not running.status().get("problems", True), "all threads work again")
    assert running.application_process() == application
    assert running.stop() == 0
