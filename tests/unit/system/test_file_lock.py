import gc
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from litefs_django.system import file_lock
from litefs_django.system.file_lock import FileLock, commit_lock_path, find_holder, writer_lock_path
from litefs_django.system.threads import run_in_thread
from tests.support.machine import ROOT, wait_until
from tests.support.verdicts import check_duration

Start = Callable[[str], subprocess.Popen[str]]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "run" / "db.sqlite3.writer_lock"


@pytest.fixture
def start(path: Path) -> Iterator[Start]:
    """Start a process that runs code with a `lock` and `say(word)`. Kill it at the end of the test."""
    started = []

    def start(code: str) -> subprocess.Popen[str]:
        prelude = f"""
import os, signal, sys, threading, time
from pathlib import Path
from litefs_django.system.file_lock import FileLock
def say(word):
    print(word, flush=True)
lock = FileLock(Path({str(path)!r}))
"""
        process = subprocess.Popen(
            [sys.executable, "-W", "ignore::DeprecationWarning", "-c", prelude + code],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


def hear(process: subprocess.Popen[str], *words: str) -> None:
    assert process.stdout is not None
    for word in words:
        assert process.stdout.readline().strip() == word


def is_free(path: Path) -> bool:
    with closing(FileLock(path)) as lock:
        return lock.acquire(0)


def waiting(path: Path) -> int:
    """Return the number of threads of this process that wait for the lock."""
    return len(file_lock._queue(path.stat())._waiters)


def wait_for_waiters(path: Path, count: int) -> None:
    wait_until(lambda: waiting(path) == count, f"{count} threads wait")


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "litefs-writer-lock"]


def descriptors() -> int:
    gc.collect()
    return len(os.listdir("/proc/self/fd"))


def test_each_database_has_two_locks(tmp_path: Path) -> None:
    paths = {of(tmp_path, name) for of in (writer_lock_path, commit_lock_path) for name in ("a.sqlite3", "b.sqlite3")}
    assert len(paths) == 4
    assert {path.parent for path in paths} == {tmp_path}


def test_locks_are_exclusive(path: Path) -> None:
    with closing(FileLock(path)) as one, closing(FileLock(path)) as two:
        assert one.acquire(0)
        assert one.is_held
        assert not two.acquire(0)
        assert not two.is_held
        one.release()
        assert not one.is_held
        assert two.acquire(0)


def test_holder(path: Path, start: Start) -> None:
    process = start("lock.acquire(0); say('locked'); sys.stdin.read()")
    hear(process, "locked")
    assert find_holder(path) == process.pid
    with closing(FileLock(path)) as waiting:
        assert not waiting.acquire(0.1)
    process.communicate()
    assert find_holder(path) is None


def test_holder_on_a_subvolume(path: Path, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """A fake `stat` reports what Btrfs does: another device than /proc/locks, and one inode number for two files."""
    process = start("lock.acquire(0); say('locked'); sys.stdin.read()")
    hear(process, "locked")
    status = SimpleNamespace(st_dev=path.stat().st_dev + 1, st_ino=path.stat().st_ino)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", lambda self: status)
        holders = [find_holder(path), find_holder(path.with_name("other"))]
    assert holders == [process.pid, None]


def test_release_without_acquire(path: Path) -> None:
    with closing(FileLock(path)) as one, closing(FileLock(path)) as two:
        two.release()
        assert one.acquire(0)
        two.release()
        two.release()
        assert not is_free(path)


def test_close_releases_the_lock(path: Path) -> None:
    lock = FileLock(path)
    assert lock.acquire(0)
    lock.close()
    assert not lock.is_held
    assert is_free(path)
    assert lock.acquire(0)
    assert not is_free(path)
    lock.close()


def test_permissions(path: Path) -> None:
    umask = os.umask(0o022)
    try:
        FileLock(path).close()
    finally:
        os.umask(umask)
    assert path.parent.stat().st_mode & 0o777 == 0o700
    assert path.stat().st_mode & 0o777 == 0o644


def test_symbolic_link_is_rejected(path: Path, tmp_path: Path) -> None:
    path.parent.mkdir()
    path.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(OSError, match="symbolic link"):
        FileLock(path)
    assert not (tmp_path / "elsewhere").exists()


def test_lock_file_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "run").touch()
    with pytest.raises(OSError, match="Not a directory"):
        FileLock(tmp_path / "run" / "writer_lock")


def test_timeout(path: Path) -> None:
    with closing(FileLock(path)) as holder, closing(FileLock(path)) as late:
        assert holder.acquire(0)
        started = time.monotonic()
        assert not late.acquire(0.2)
        check_duration(time.monotonic() - started, at_least=0.2, below=20)
        assert not late.is_held
        holder.release()
        wait_for_waiters(path, 0)
        assert is_free(path)
        assert late.acquire(0)


def test_waiting_again_after_a_timeout(path: Path) -> None:
    with closing(FileLock(path)) as holder, closing(FileLock(path)) as late:
        assert holder.acquire(0)
        for _ in range(3):
            assert not late.acquire(0.02)
        timer = threading.Timer(0.1, holder.release)
        timer.start()
        assert late.acquire(30)
        timer.join()


@pytest.mark.parametrize("abandoned", [1, 3])
def test_closed_after_a_timeout(path: Path, abandoned: int) -> None:
    with closing(FileLock(path)) as holder, closing(FileLock(path)) as next_one:
        assert holder.acquire(0)
        for _ in range(abandoned):
            with closing(FileLock(path)) as late:
                assert not late.acquire(0.02)
        for _ in range(3):
            with ThreadPoolExecutor(1) as pool:
                taken = pool.submit(next_one.acquire, 30)
                holder.release()
                assert taken.result()
                assert not holder.acquire(0.02)
            next_one.release()
            assert holder.acquire(30)


@pytest.mark.parametrize("timing_out", [(), (0, 3, 6)])
def test_first_come_first_served(path: Path, timing_out: tuple[int, ...]) -> None:
    served: list[int] = []

    def take(number: int, timeout: float) -> None:
        with closing(FileLock(path)) as lock:
            if lock.acquire(timeout):
                served.append(number)

    with closing(FileLock(path)) as holder, ThreadPoolExecutor(20) as pool:
        assert holder.acquire(0)
        for number in range(20):
            before = waiting(path)
            if number not in timing_out:
                pool.submit(take, number, 30)
                wait_for_waiters(path, before + 1)
            else:
                pool.submit(take, number, 0.05).result()
        holder.release()
    assert served == [number for number in range(20) if number not in timing_out]


def test_many_threads(path: Path) -> None:
    inside: list[int] = []
    taken = [0] * 100
    before = len(threads())

    def work(number: int) -> None:
        with closing(FileLock(path)) as lock:
            for _ in range(10):
                assert lock.acquire(60)
                inside.append(number)
                assert inside == [number]
                taken[number] += 1
                inside.clear()
                lock.release()

    with ThreadPoolExecutor(100) as pool:
        list(pool.map(work, range(100)))
    assert taken == [10] * 100
    assert len(threads()) <= before + 1


def test_threads_of_several_processes(path: Path, start: Start) -> None:
    counter = path.with_name("counter")
    path.parent.mkdir()
    counter.write_text("0")
    workers = [
        start(f"""
counter = Path({str(counter)!r})
def work():
    lock = FileLock({str(path)!r})
    for _ in range(50):
        assert lock.acquire(60)
        value = int(counter.read_text())
        counter.write_text(str(value + 1))
        lock.release()
threads = [threading.Thread(target=work) for _ in range(3)]
for thread in threads: thread.start()
for thread in threads: thread.join()
""")
        for _ in range(4)
    ]
    assert [worker.wait(60) for worker in workers] == [0] * 4
    assert counter.read_text() == str(4 * 3 * 50)


def test_deadlock_ends_with_a_timeout(path: Path) -> None:
    other = path.with_name("other.writer_lock")
    both = threading.Barrier(2)

    def take(first: Path, second: Path, timeout: float) -> bool:
        with closing(FileLock(first)) as one, closing(FileLock(second)) as two:
            assert one.acquire(0)
            both.wait()
            return two.acquire(timeout)

    with ThreadPoolExecutor(2) as pool:
        impatient = pool.submit(take, path, other, 0.1)
        patient = pool.submit(take, other, path, 30)
        assert not impatient.result()
        assert patient.result()


# Threads and processes that end, or fork, while they hold the lock or wait for it.


def test_thread_ends_with_the_lock(path: Path) -> None:
    def die() -> None:
        assert FileLock(path).acquire(0)
        local.lock = FileLock(path.with_name("other"))
        assert local.lock.acquire(0)

    local = threading.local()
    thread = threading.Thread(target=die)
    thread.start()
    thread.join()
    assert is_free(path)
    wait_until(lambda: is_free(path.with_name("other")), "the thread's own objects are gone")


def test_process_is_killed_with_the_lock(path: Path, start: Start) -> None:
    holder = start("assert lock.acquire(0); say('held'); time.sleep(60)")
    hear(holder, "held")
    with closing(FileLock(path)) as lock, ThreadPoolExecutor(1) as pool:
        taken = pool.submit(lock.acquire, 30)
        wait_for_waiters(path, 1)
        holder.kill()
        assert taken.result()


def test_process_is_killed_while_waiting(path: Path, start: Start) -> None:
    with closing(FileLock(path)) as lock:
        assert lock.acquire(0)
        waiter = start("""
threading.Thread(target=lambda: FileLock(lock.path).acquire(60), daemon=True).start()
say('waits'); lock.acquire(60); say('never')
""")
        hear(waiter, "waits")
        wait_until(lambda: path_waiters(path), "the kernel has it in line")
        waiter.kill()
        waiter.wait()
        assert not path_waiters(path)
        lock.release()
        assert is_free(path)


def path_waiters(path: Path) -> list[str]:
    """Return the entries of all processes that wait for a lock on the file (proc_locks(5))."""
    inode = f":{path.stat().st_ino} "
    return [line for line in Path("/proc/locks").read_text().splitlines() if inode in line and "->" in line]


def test_forked_child_does_not_keep_the_lock_of_its_dead_parent(path: Path, start: Start) -> None:
    parent = start("""
assert lock.acquire(0)
if not os.fork():
    assert not lock.is_held
    say(os.getpid())
time.sleep(60)
""")
    assert parent.stdout is not None
    child = int(parent.stdout.readline())
    try:
        assert not is_free(path)
        parent.kill()
        parent.wait()
        os.kill(child, 0)
        assert is_free(path)
    finally:
        os.kill(child, signal.SIGKILL)


@pytest.mark.parametrize("fork", ["os.fork()", "ctypes.PyDLL(None).fork()"])
def test_forked_child_cannot_release_the_lock_of_its_parent(path: Path, start: Start, fork: str) -> None:
    """uWSGI forks like the second, without calling the functions of os.register_at_fork()."""
    parent = start(f"""
import ctypes
assert lock.acquire(0)
child = {fork}
if not child:
    lock.release()
    assert not lock.acquire(0) and not FileLock(lock.path).acquire(0.05)
    lock.close()
    os._exit(7)
assert os.waitpid(child, 0)[1] >> 8 == 7
say('still held' if lock.is_held else 'lost'); sys.stdin.readline()
""")
    hear(parent, "still held")
    assert not is_free(path)


def test_forked_child_can_wait(path: Path, start: Start) -> None:
    parent = start(
        """
assert lock.acquire(0)
waiter = threading.Thread(target=lambda: FileLock(lock.path).acquire(60), daemon=True)
waiter.start()
while not lock_is_waited_for(): time.sleep(0.001)
child = os.fork()
if not child:
    say('waits')
    assert lock.acquire(60)
    say('taken'); lock.release(); os._exit(0)
sys.stdin.readline(); lock.release()
os.waitpid(child, 0)
""".replace(
            "lock_is_waited_for()",
            "'->' in ''.join(l for l in open('/proc/locks') if f':{os.stat(lock.path).st_ino} ' in l)",
        )
    )
    hear(parent, "waits")
    assert parent.stdin is not None
    parent.stdin.write("\n")
    parent.stdin.flush()
    # The parent's thread took the lock first, and released it when it ended.
    hear(parent, "taken")
    assert parent.wait(30) == 0


def test_many_forks(path: Path, start: Start) -> None:
    parent = start("""
def work():
    mine = FileLock(lock.path)
    while not done.is_set():
        assert mine.acquire(30)
        mine.release()
done = threading.Event()
threads = [threading.Thread(target=work) for _ in range(4)]
for thread in threads: thread.start()
for _ in range(50):
    child = os.fork()
    if not child:
        os._exit(0 if lock.acquire(30) else 1)
    assert os.waitpid(child, 0)[1] == 0
done.set()
for thread in threads: thread.join()
say('done')
""")
    hear(parent, "done")
    assert is_free(path)


class Interrupt(Exception):
    """Raised by a signal handler, like KeyboardInterrupt."""


@pytest.fixture
def interrupting() -> Iterator[None]:
    def interrupt(*_: object) -> None:
        raise Interrupt

    before = signal.signal(signal.SIGALRM, interrupt)
    yield
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)


@pytest.mark.usefixtures("interrupting")
def test_interrupted_while_waiting(path: Path) -> None:
    def wait(lock: FileLock) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        lock.acquire(30)

    with closing(FileLock(path)) as holder, closing(FileLock(path)) as late:
        assert holder.acquire(0)
        with pytest.raises(Interrupt):
            wait(late)
        assert not late.is_held
        holder.release()
        wait_for_waiters(path, 0)
        assert is_free(path)


def test_interrupted_while_the_helper_thread_starts(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The interrupt is a fake: a real signal rarely hits the moment after which the thread never runs its target."""
    start, end = threading.Thread.start, threading.Event()

    def interrupted_start(thread: threading.Thread) -> None:
        monkeypatch.undo()
        monkeypatch.setattr(thread, "run", lambda: end.wait(30))
        start(thread)
        raise Interrupt

    with closing(FileLock(path)) as holder, closing(FileLock(path)) as late:
        assert holder.acquire(0)
        monkeypatch.setattr(threading.Thread, "start", interrupted_start)
        with pytest.raises(Interrupt):
            late.acquire(30)
        assert not late.acquire(0.01)
        holder.release()
        assert late.acquire(10)
    end.set()


def test_interrupted_before_the_block_of_a_with_statement(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.14 then keeps the lock. The interrupt is a fake, because a real signal rarely hits that moment."""

    def interrupt(queue: file_lock._Queue) -> None:
        queue._lock.__enter__()
        raise Interrupt

    with closing(FileLock(path)) as holder, closing(FileLock(path)) as waiter:
        assert holder.acquire(0)
        queue = file_lock._queue(path.stat())
        monkeypatch.setattr(queue._changed, "notify_all", lambda: interrupt(queue))
        with pytest.raises(Interrupt):
            waiter.acquire(30)
        monkeypatch.undo()
        assert not run_in_thread(lambda: waiter.acquire(0.01)).result(timeout=30)
        holder.release()
        assert waiter.acquire(30)


# Python reports a KeyError in a thread whose start was interrupted.
@pytest.mark.filterwarnings("ignore:Exception ignored in thread started by:pytest.PytestUnraisableExceptionWarning")
@pytest.mark.usefixtures("interrupting")
def test_interrupted_at_the_end_of_the_wait(path: Path) -> None:
    with closing(FileLock(path)) as late:
        for _ in range(100):
            holder = FileLock(path)
            assert holder.acquire(30)
            timer = threading.Timer(0.002, holder.close)
            timer.start()
            with suppress(Interrupt):
                signal.setitimer(signal.ITIMER_REAL, random.uniform(0.001, 0.004))
                late.acquire(30)
                signal.setitimer(signal.ITIMER_REAL, 0)
            timer.join()
            late.release()
            with closing(FileLock(path)) as other:
                assert other.acquire(5)


# Removed lock files.


def test_removed_file_is_created_again(path: Path) -> None:
    with closing(FileLock(path)) as early, closing(FileLock(path)) as also_early:
        path.unlink()
        assert early.acquire(0)
        assert path.exists()
        assert not also_early.acquire(0)
        assert not is_free(path)


def test_lock_on_a_removed_file_does_not_block_others(path: Path) -> None:
    """Not even in the same process, while another thread still waits for the removed file."""
    with closing(FileLock(path)) as holder, closing(FileLock(path)) as waiter, ThreadPoolExecutor(1) as pool:
        assert holder.acquire(0)
        taken = pool.submit(waiter.acquire, 30)
        wait_for_waiters(path, 1)
        path.unlink()
        with closing(FileLock(path)) as other, closing(FileLock(path)) as late:
            assert other.acquire(0)
            assert not late.acquire(0.1)
        assert not taken.done()
        holder.release()
        assert taken.result()


def test_should_give_up(path: Path) -> None:
    with closing(FileLock(path)) as holder, closing(FileLock(path)) as waiter, ThreadPoolExecutor(2) as pool:
        assert holder.acquire(0)
        ended = threading.Event()
        taken = pool.submit(waiter.acquire, 30, ended.is_set)
        wait_for_waiters(path, 1)
        with closing(FileLock(path)) as other:
            next_one = pool.submit(other.acquire, 30, lambda: False)
            wait_for_waiters(path, 2)
            ended.set()
            assert not taken.result(5)
            assert holder.is_held
            holder.release()
            assert next_one.result(5)
            other.release()
        assert is_free(path)


def test_waiting_for_a_removed_file_continues_with_the_new_one(path: Path, start: Start) -> None:
    with closing(FileLock(path)) as holder, closing(FileLock(path)) as waiter, ThreadPoolExecutor(1) as pool:
        assert holder.acquire(0)
        taken = pool.submit(waiter.acquire, 30)
        wait_for_waiters(path, 1)
        path.unlink()
        later = start("assert lock.acquire(0); say('held'); time.sleep(60)")
        hear(later, "held")
        holder.release()
        wait_until(lambda: path_waiters(path), "it waits for the new one")
        assert not taken.done()
        later.kill()
        assert taken.result()
        assert not is_free(path)


def test_removed_directory_is_created_again(path: Path) -> None:
    with closing(FileLock(path)) as lock:
        path.unlink()
        path.parent.rmdir()
        assert lock.acquire(0)
        assert not is_free(path)


# Resources.


def test_descriptors_are_closed(path: Path) -> None:
    def use() -> None:
        with closing(FileLock(path)) as holder, ThreadPoolExecutor(5) as pool:
            assert holder.acquire(30)
            locks = [FileLock(path) for _ in range(5)]
            assert not any(pool.map(lambda lock: lock.acquire(0.01), locks))
            waits = [pool.submit(lock.acquire, 30) for lock in locks[:1]]
            holder.release()
            assert all(wait.result() for wait in waits)
            for lock in locks:
                lock.close()
        wait_for_waiters(path, 0)

    use()
    before = descriptors()
    for _ in range(20):
        use()
    wait_until(lambda: descriptors() <= before, "all descriptors are closed")


def test_unused_helper_thread_ends(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_lock, "IDLE_TIMEOUT", 0.05)
    wait_for_writer_lock(path)
    queue = file_lock._queue(path.stat())
    wait_until(lambda: queue._thread is None, "the helper thread has ended")
    wait_for_writer_lock(path)


def wait_for_writer_lock(path: Path) -> None:
    with closing(FileLock(path)) as holder, closing(FileLock(path)) as waiter, ThreadPoolExecutor(1) as pool:
        assert holder.acquire(30)
        taken = pool.submit(waiter.acquire, 30)
        wait_for_waiters(path, 1)
        holder.release()
        assert taken.result()


def test_no_helper_thread_without_contention(path: Path, start: Start) -> None:
    process = start("""
for _ in range(100):
    assert lock.acquire(30)
    assert not FileLock(lock.path).acquire(0)
    lock.release()
say(threading.active_count())
""")
    hear(process, "1")


def test_helper_thread_cannot_be_started(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # As on a machine without free threads, or while the interpreter shuts down.
    def fail(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with closing(FileLock(path)) as holder, closing(FileLock(path)) as waiter:
        assert holder.acquire(0)
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", fail)
            with pytest.raises(RuntimeError):
                waiter.acquire(30)
        assert not waiting(path)
    wait_for_writer_lock(path)


def test_the_helper_thread_dies(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next waiter starts another one."""
    deaths: list[object] = []
    monkeypatch.setattr(threading, "excepthook", deaths.append)
    monkeypatch.setattr(file_lock, "_queues", {})  # a removed file with the same inode may still have its thread
    with closing(FileLock(path)) as holder, closing(FileLock(path)) as waiter:
        assert holder.acquire(0)
        with monkeypatch.context() as patch:
            patch.setattr(file_lock._Queue, "_serve", lambda queue: 1 / 0)
            assert not waiter.acquire(0.01)
            wait_until(lambda: deaths, "the thread has ended")
        holder.release()
        assert waiter.acquire(60)


def test_process_exits_while_a_thread_waits(path: Path, start: Start) -> None:
    with closing(FileLock(path)) as lock:
        assert lock.acquire(0)
        process = start("""
threading.Thread(target=lambda: lock.acquire(60), daemon=True).start()
while '->' not in ''.join(l for l in open('/proc/locks') if f':{os.stat(lock.path).st_ino} ' in l): time.sleep(0.001)
""")
        assert process.wait(30) == 0
