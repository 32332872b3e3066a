"""The process that mounts shared directories, and serves them until SIGTERM."""

import logging
import os
import resource
import select
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

import django
from django.core.signals import request_started

from litefs_django.conf import site_conf
from litefs_django.directories import calls, fuse, handles, replica, supervisor_calls
from litefs_django.directories.changes import KEEP_REPLACED
from litefs_django.directories.file_system import FileSystem
from litefs_django.directories.local_files import LocalFiles
from litefs_django.directories.store import Store
from litefs_django.ipc import shared_mounts
from litefs_django.ipc.log_format import LevelFormatter
from litefs_django.system.mount_table import top_mount
from litefs_django.system.system_calls import limit_free_memory
from litefs_django.system.threads import Loop

logger = logging.getLogger("litefs_django.directories")

_DESCRIPTOR = struct.Struct("i")
_RETRY_DELAY = 5.0  # seconds
_KEEP_INTERVAL = KEEP_REPLACED / 6  # an open file gets several chances to copy its content before that expires


class Mount(NamedTuple):
    name: str
    path: Path
    descriptor: int  # of the local directory that the mount hides
    # A pair of sockets that the supervisor holds. A message in it keeps the mount alive when this process dies.
    sender: int
    receiver: int


def run(mounts: Sequence[Mount]) -> NoReturn:
    django.setup()
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(LevelFormatter("%(message)s"))
    logging.basicConfig(handlers=[handler], level=logging.INFO)
    limit_free_memory()
    with suppress(ValueError, OSError):  # each file that is being written has a temporary copy
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    request_started.send(None)  # the backend keeps its read lock only in a process that serves
    if site_conf.get_settings().allow_other and not handles.sees_other_users():
        logger.warning(
            "litefs_run lacks CAP_SYS_PTRACE, so a file that another user writes in a shared directory may be saved "
            "incomplete. Run it as root with that capability, or run all programs as the user of litefs_run."
        )
    # Only sigwait() below gets these.
    ending = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
    for number in ending:
        signal.signal(number, signal.default_int_handler)  # the supervisor may have ignored it
    signal.pthread_sigmask(signal.SIG_BLOCK, ending)
    replica.backlog.publish = _publish_backlog
    replica.backlog.clear()  # of a process that has died
    try:
        supervisor_calls.listen()
    except OSError as error:  # the mounts work without it
        logger.error("cannot accept the local files of other nodes: %s", error)
    sweeper = _Sweeper()
    _start(sweeper.run)
    for mount in mounts:
        _start(partial(_serve, mount, sweeper))
    signal.sigwait(ending)
    for mount in mounts:
        with suppress(OSError):  # litefs_run tries again
            shared_mounts.unmount(mount.path)
    os._exit(0)


def _publish_backlog(txid: int) -> None:
    with suppress(OSError):  # the supervisor reports a RUN_PATH that is not writable
        shared_mounts.record_backlog(site_conf.get_settings().run_path, txid)


def _start(work: Callable[[], object]) -> None:
    """Run a function in a thread. End the process after an error, so that the supervisor starts a new one."""

    def run_or_exit() -> None:
        try:
            work()
        except BaseException:
            logger.exception("internal error, restarting")
            os._exit(1)

    threading.Thread(target=run_or_exit, daemon=True).start()


def _serve(mount: Mount, sweeper: _Sweeper) -> None:
    store = Store(mount.name, sweeper.schedule)
    first_copy = Store(mount.name, sweeper.schedule, supervisor_calls.send)
    local_files = LocalFiles(first_copy, mount.path, f"/proc/self/fd/{mount.descriptor}/")
    with socket.socket(fileno=mount.receiver) as receiver:
        device = _take_over(mount.path, receiver)
    is_new = device is None
    if device is None:
        # The node serves once the mount exists. A new upload could then take the name of a file that is not copied.
        _share_until(local_files, lambda: local_files.is_copied)
        device = _mount(mount)
    mounted = top_mount(mount.path)
    assert mounted is not None
    # Linux may still use the inodes and the handles of a process that has died. None has used one per nanosecond.
    first_number = fuse.ROOT + 1 if is_new else time.monotonic_ns()
    file_system = FileSystem(store, mount.path, mounted.device, first_number)
    Loop("old-contents", file_system.names.keep_contents, _KEEP_INTERVAL).start()
    _start(fuse.Server(fuse.clone(device), file_system, _start).serve)
    if is_new:
        os.statvfs(mount.path)  # waits for Linux's first request, which no other process would get again
        with socket.socket(fileno=mount.sender) as sender:
            socket.send_fds(sender, [b"-"], [device])
    os.close(device)
    # A node must serve reads also without a primary, which it needs to move the originals.
    _share_until(local_files, lambda: local_files.is_moved)


def _share_until(local_files: LocalFiles, is_done: Callable[[], bool]) -> None:
    while not is_done():
        local_files.try_to_share()
        if not is_done():
            time.sleep(_RETRY_DELAY)


def _take_over(path: Path, receiver: socket.socket) -> int | None:
    """Return the descriptor of the mount that an earlier process has left; None if there is none that works."""
    receiver.setblocking(False)
    try:
        # Not socket.recv_fds(), which ignores its flags.
        flags = socket.MSG_PEEK | socket.MSG_CMSG_CLOEXEC
        _, ((_, _, data),), _, _ = receiver.recvmsg(1, socket.CMSG_LEN(_DESCRIPTOR.size), flags)
    except BlockingIOError:
        return None
    (device,) = _DESCRIPTOR.unpack(data)
    errors = select.poll()
    errors.register(device, select.POLLERR)
    if shared_mounts.is_mounted(path) and not errors.poll(0):
        return int(device)
    os.close(device)
    shared_mounts.drop_connection(receiver)
    return None


def _mount(mount: Mount) -> int:
    options = [f"fsname={shared_mounts.SOURCE}"]
    if site_conf.get_settings().allow_other:
        options.append("allow_other")
    shared_mounts.unmount(mount.path)  # of a process that has died
    _set_writable(mount.descriptor, is_writable=True)
    try:
        try:
            return fuse.mount(mount.path, options)
        finally:
            _set_writable(mount.descriptor, is_writable=False)
    except OSError as error:
        logger.error("cannot mount %s: %s", mount.path, error)
        os._exit(1)


def _set_writable(descriptor: int, *, is_writable: bool) -> None:
    """Seal the local directory, or open it for fusermount3. Root needs no write access, and seals with a mount."""
    if os.geteuid() != 0:
        shared_mounts.set_writable(descriptor, is_writable=is_writable)


class _Sweeper:
    """Deletes content when it expires. It sleeps until a change has reported such content."""

    def __init__(self) -> None:
        self._store = Store("", self.schedule)
        self._changed = threading.Condition()
        # The first sweep also creates the database, without which a node cannot start on its own.
        self._due: float | None = time.monotonic()

    def schedule(self, outcome: calls.AppliedChange) -> None:
        if outcome.seconds_until_sweep is not None:
            self._sweep_in(outcome.seconds_until_sweep)

    def _sweep_in(self, seconds: float) -> None:
        due = time.monotonic() + seconds
        with self._changed:
            if self._due is None or due < self._due - 1:
                self._due = due
                self._changed.notify()

    def run(self) -> None:
        while True:
            with self._changed:
                while self._due is None or self._due > time.monotonic():
                    self._changed.wait(None if self._due is None else self._due - time.monotonic())
                self._due = None
            try:
                # Before the first transaction, the query returns no row, and the sweep creates the tables.
                if self._store.query(lambda tree: tree.rows("SELECT count(*) FROM litefs_unlinked")) != [(0,)]:
                    self._store.sweep()
            except OSError:
                self._sweep_in(_RETRY_DELAY)
