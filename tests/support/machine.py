"""What this machine can do for the tests, and what they have left behind on it."""

import ctypes
import fcntl
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from itertools import cycle
from pathlib import Path
from typing import Self

import psutil

from litefs_django.litefs.install import binary, build
from litefs_django.system.errors import BinaryError
from litefs_django.system.mount_table import abort, is_mounted

ROOT = Path(__file__).parents[2]
SECRET = "of the tests, and long enough to be one"

# Every process that a test starts inherits it, however far it detaches itself.
SESSION_VARIABLE = "LITEFS_TEST_SESSION"

_MS_NOSUID_NODEV = 2 | 4
_MNT_DETACH = 2


@cache
def fuse_problem() -> str | None:
    """Why FUSE cannot be mounted here; None when it can. As root it is tried."""
    try:
        descriptor = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        return f"/dev/fuse cannot be opened: {error.strerror}"
    try:
        if shutil.which("fusermount3") is None:
            return "fusermount3 is not installed"
        return None if os.geteuid() else _mount_problem(descriptor)
    finally:
        os.close(descriptor)


def _mount_problem(descriptor: int) -> str | None:
    libc = ctypes.CDLL(None, use_errno=True)
    with tempfile.TemporaryDirectory() as directory:
        path = os.fsencode(directory)
        options = f"fd={descriptor},rootmode=40000,user_id=0,group_id=0".encode()
        if libc.mount(b"litefs-test", path, b"fuse", _MS_NOSUID_NODEV, options):
            return f"FUSE cannot be mounted: {os.strerror(ctypes.get_errno())}"
        libc.umount2(path, _MNT_DETACH)
    return None


@contextmanager
def small_disk(path: Path, megabytes: int = 8) -> Iterator[None]:
    """A disk of this size at this path, which is made. Only root may mount it."""
    path.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={megabytes}m,mode=755", "none", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", path], check=True)


def exhaust_disk(path: Path) -> Path:
    """Use all blocks of this directory's disk, also root's, and on ext4 all inodes. Returns the directory to remove."""
    fillers = path / "fillers"
    fillers.mkdir(exist_ok=True)
    with (fillers / "blocks").open("ab", buffering=0) as file:
        with suppress(OSError):
            while os.statvfs(path).f_ffree < 1000:  # tmpfs has too many
                os.close(tempfile.mkstemp(dir=fillers)[0])
        # ext4 reserves more than it needs until the data is written.
        for size in (1 << 16, 1024, 1024):
            with suppress(OSError):
                while True:
                    file.write(bytes(size))
            os.fsync(file.fileno())
    return fillers


def fill_disk(path: Path, left: int = 0) -> Path:
    """Leaves that many bytes free on the disk of this directory. Returns the file that fills it."""
    filler = path / "filler"
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(path).free - left)
    return filler


def mount_points() -> list[str]:
    """Where something is mounted, the dead mounts of killed processes too (proc_pid_mountinfo(5))."""
    with open("/proc/self/mountinfo", encoding="utf-8", errors="surrogateescape") as mounts:
        return [line.split(" ")[4] for line in mounts]


def unmount(path: Path | str) -> None:
    """Unmount a LiteFS, even if its files are open."""
    command = ["fusermount3", "-uz"] if os.geteuid() else ["umount", "--lazy", "--no-canonicalize"]
    subprocess.run([*command, path], check=True, capture_output=True)


def leftover_processes() -> Iterator[psutil.Process]:
    """The living processes that this one, or anything that it started, has started."""
    session = os.environ[SESSION_VARIABLE]
    children = set(psutil.Process().children(recursive=True))
    for process in psutil.process_iter():
        try:
            ours = process in children or process.environ().get(SESSION_VARIABLE) == session
            if process.pid == os.getpid() or not ours or process.status() == psutil.STATUS_ZOMBIE:
                continue
            # Python ends it with the session.
            if "multiprocessing.resource_tracker" not in " ".join(process.cmdline()):
                yield process
        except psutil.Error:
            continue


@contextmanager
def aborting_mounts_every(seconds: float, directory: Path) -> Iterator[None]:
    """Abort each LiteFS mount below this directory, whenever this time has passed.

    Nothing else ends a call on the mount of a LiteFS that has deadlocked, not even SIGKILL.
    """
    has_ended = threading.Event()

    def run() -> None:
        while not has_ended.wait(seconds):
            for path in map(Path, mount_points()):
                if path.is_relative_to(directory) and is_mounted(path):
                    with suppress(OSError):
                        abort(path)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def built_once(name: str, build: Callable[[Path], object]) -> Path:
    """The file `name` of a cache that outlives the session; `build` makes it at the path that it is given."""
    cache_directory = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "litefs-django-tests"
    cache_directory.mkdir(parents=True, exist_ok=True)
    target = cache_directory / name
    with (cache_directory / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            with tempfile.TemporaryDirectory(dir=cache_directory) as directory:
                built = Path(directory) / name
                build(built)
                built.rename(target)
    return target


def conda_package(package: str) -> Path:
    """Return the directory with the programs of a package of conda-forge, which micromamba installs."""

    def install(directory: Path) -> None:
        subprocess.run(["micromamba", "create", "-y", "-q", "-p", directory, "-c", "conda-forge", package], check=True)

    return built_once(package.replace("=", "-"), install) / "bin"


def from_conda_forge(package: str, program: str) -> Path:
    """Return the path of a program that Debian lacks: the machine's own, or conda-forge's."""
    found = shutil.which(program)
    return Path(found) if found else conda_package(package) / program


@cache
def litefs() -> Path:
    """A verified LiteFS: the one that the package finds here, else built into a cache that outlives the session."""
    try:
        found = binary.find(None)
        binary.verify(found)
    except BinaryError:
        found = built_once(f"litefs-{binary.VERSION}", build.build)
        binary.verify(found)
    return found


@cache
def _own_ports() -> Iterator[int]:
    """Ports in turn that are this process's alone among those that run tests, below those of outgoing connections."""
    for first in range(10_000, 30_000, 500):
        guard = socket.socket()
        try:
            guard.bind(("127.0.0.1", first))
        except OSError:
            guard.close()
            continue
        # It stays bound, and so the ports after it taken, for as long as this process lives.
        guard.detach()
        return cycle(range(first + 1, first + 500))
    raise RuntimeError("Too many processes run tests: each port that stands for a range of ports is taken")


def free_ports(count: int) -> list[int]:
    """Loopback TCP ports that nothing listens on, and that no test in another process is given."""
    ports = _own_ports()
    found: list[int] = []
    while len(found) < count:
        port = next(ports)
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            if port not in found:  # the others may all be in TIME_WAIT
                found.append(port)
    return found


@contextmanager
def unresponsive_url() -> Iterator[str]:
    """Yield a URL that answers no packet, like a machine that is off.

    The kernel does not answer new connections while the backlog of the socket is full.
    """
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, ExitStack() as stack:
        for _ in range(2):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(listener.getsockname())
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


class CleanedUp:
    """A context manager that calls `start`, and `clean_up` at the end or if the start fails."""

    def __enter__(self) -> Self:
        with ExitStack() as failure:
            failure.callback(self.clean_up)
            self.start()
            failure.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self.clean_up()

    def start(self) -> None:
        raise NotImplementedError

    def clean_up(self) -> None:
        raise NotImplementedError


def suspend(pid: int) -> None:
    """Send SIGSTOP, and wait until no thread runs. Until then, LiteFS can accept a request that it never answers."""

    def is_running(thread: Path) -> bool:
        with suppress(FileNotFoundError, ProcessLookupError):
            return (thread / "stat").read_text().rpartition(") ")[2][0] not in "TtZX"
        return False

    psutil.Process(pid).suspend()
    wait_until(lambda: not any(map(is_running, Path(f"/proc/{pid}/task").glob("*"))), f"process {pid} has stopped")


def wait_until[T](
    condition: Callable[[], T],
    what: str | Callable[[], str],
    *,
    timeout: float = 100.0,
    context: Callable[[], str] = lambda: "",
) -> T:
    """Polls `condition` and returns its first true value.

    Fails after `timeout` seconds with `what` and `context`, both made then.
    """
    asked = began = time.monotonic()
    while not (value := condition()):
        if time.monotonic() > began + timeout:
            said = what() if callable(what) else what
            raise AssertionError(f"Not within {timeout:g} s: {said}\n{context()}")
        # A costly condition, or a long wait, leaves the processor to the processes that it waits for.
        now = time.monotonic()
        time.sleep(min(max(0.01, now - asked, (now - began) / 50), 0.25))
        asked = time.monotonic()
    return value
