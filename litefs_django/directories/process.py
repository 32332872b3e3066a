"""The process that mounts shared directories, and serves them until SIGTERM."""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import django
import mfusepy
from django.core.signals import request_started

from litefs_django import conf, node
from litefs_django._litefs import shared_mounts
from litefs_django._litefs.system.log_format import LevelFormatter
from litefs_django._litefs.system.system_calls import limit_free_memory
from litefs_django.directories import calls, copying, replica
from litefs_django.directories.file_system import FileSystem
from litefs_django.directories.store import Store
from litefs_django.directories.tree import as_error

logger = logging.getLogger("litefs_django.directories")

_RETRY_DELAY = 5.0  # seconds
_MAX_THREADS = 1000  # libfuse's 10 could all be waiting for a primary
_IDLE_THREADS = 10
_MAX_LOGGED = 10  # local files that could not be copied
_RENAME_NOREPLACE = 1


class Mount(NamedTuple):
    name: str
    path: Path
    descriptor: int  # of the local directory that the mount hides


def run(mounts: Sequence[Mount]) -> NoReturn:
    django.setup()
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(LevelFormatter("%(message)s"))
    logging.basicConfig(handlers=[handler], level=logging.INFO)
    limit_free_memory()
    with suppress(ValueError, OSError):  # each file that is being written has a temporary copy
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    request_started.send(None)  # the backend keeps its read lock only in a process that serves
    # libfuse leaves a signal alone if it has a handler. Only sigwait() below gets these.
    ending = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
    for number in ending:
        signal.signal(number, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_BLOCK, ending)
    replica.backlog.publish = _publish_backlog
    replica.backlog.clear()  # of a process that has died
    sweeper = _Sweeper()
    _start(sweeper.run)
    for mount in mounts:
        _start(partial(_serve, mount, Store(mount.name, sweeper.schedule)))
    signal.sigwait(ending)
    for mount in mounts:
        with suppress(OSError):  # litefs_run tries again
            shared_mounts.unmount(mount.path)
    os._exit(0)


def _publish_backlog(txid: int) -> None:
    with suppress(OSError):  # the supervisor reports a RUN_PATH that is not writable
        shared_mounts.record_backlog(conf.get_settings().run_path, txid)


def _start(work: Callable[[], None]) -> None:
    """Run a function in a thread. End the process after an error, so that the supervisor starts a new one."""

    def run_or_exit() -> None:
        try:
            work()
        except BaseException:
            logger.exception("internal error, restarting")
            os._exit(1)

    threading.Thread(target=run_or_exit, daemon=True).start()


def _serve(mount: Mount, store: Store) -> None:
    # A replica needs the primary's server for this, and that may start only after this node.
    is_brought = node.is_primary() and _bring_along(mount, store)
    if not is_brought:
        _start(partial(_keep_trying, partial(_bring_along, mount, store)))
    options: dict[str, Any] = {"fsname": shared_mounts.SOURCE, "allow_other": conf.get_settings().allow_other}
    if (mfusepy.fuse_version_major, mfusepy.fuse_version_minor) >= (3, 12):
        options |= {"max_threads": _MAX_THREADS, "max_idle_threads": _IDLE_THREADS}
    shared_mounts.unmount(mount.path)  # of a process that has died
    seal_again = partial(_set_writable, mount.descriptor, is_writable=False)
    _set_writable(mount.descriptor, is_writable=True)
    try:
        _FUSE(FileSystem(store, mount.path, seal_again), str(mount.path), raw_fi=True, foreground=True, **options)
    except RuntimeError:  # libfuse has printed the reason
        seal_again()
        logger.error("cannot mount %s", mount.path)
        os._exit(1)
    # The supervisor notices the missing mount. This is also the normal end, after SIGTERM.


def _set_writable(descriptor: int, *, is_writable: bool) -> None:
    """fusermount3 needs write access to the local directory. Root does not, and seals it in another way."""
    if os.geteuid() != 0:
        shared_mounts.set_writable(descriptor, is_writable=is_writable)


def _keep_trying(attempt: Callable[[], bool]) -> None:
    while not attempt():
        time.sleep(_RETRY_DELAY)


def _bring_along(mount: Mount, store: Store) -> bool:
    """Copy the local files, unless they are as they were the last time. Return False if that is not possible now."""
    digest = hashlib.sha256(os.fsencode(f"{mount.name}\0{mount.path}")).hexdigest()[:16]
    record = conf.get_settings().data_path / f"brought-{digest}"
    local = f"/proc/self/fd/{mount.descriptor}/"
    try:
        fingerprint = copying.fingerprint(local).encode()
        if os.path.exists(record) and record.read_bytes() == fingerprint:
            return True
        store.catch_up("")
        brought = copying.bring_along(store, local)
        problems = brought.failures | dict.fromkeys(brought.conflicts, "a different file has this name")
        if not problems:
            record.write_bytes(fingerprint)
    except OSError as error:
        logger.warning("cannot copy the local files of %s yet, retrying: %s", mount.path, error.strerror)
        return False
    if brought.copied:
        logger.info("copied %d local files into the shared directory %s", len(brought.copied), mount.path)
    for name, reason in list(problems.items())[:_MAX_LOGGED]:
        logger.warning("%r in %s is not shared, and is hidden while this node runs: %s", name, mount.path, reason)
    return True


class _Sweeper:
    """Deletes content when it expires. It sleeps until a change has reported such content."""

    def __init__(self) -> None:
        self._store = Store("", self.schedule)
        self._changed = threading.Condition()
        # The first sweep also creates the database, without which a node cannot start on its own.
        self._due: float | None = time.monotonic()

    def schedule(self, outcome: calls.Outcome) -> None:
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
                if self._is_needed():
                    self._store.sweep()
            except OSError:
                self._sweep_in(_RETRY_DELAY)

    def _is_needed(self) -> bool:
        sql = "SELECT count(*) FROM litefs_unlinked"
        return self._store.query(lambda tree: tree.rows(sql)) != [(0,)]


class _FUSE(mfusepy.FUSE):  # type: ignore[misc]
    def rename_fuse_3(self, old: bytes, new: bytes, flags: int) -> Any:
        # mfusepy ignores the flags, so an exchange would replace one of the files. Linux itself checks this one.
        if flags & ~_RENAME_NOREPLACE:
            raise as_error(errno.EINVAL)
        return super().rename_fuse_3(old, new, flags)

    def truncate_fuse_3(self, path: bytes | None, size: int, info: Any) -> Any:
        return self.ftruncate(path, size, info)  # mfusepy would drop the handle

    def _wrapper(self, name: str, function: Callable[..., Any], *arguments: Any) -> Any:
        def call() -> Any:
            try:
                return function(*arguments)
            except OSError:
                raise
            except Exception as error:  # mfusepy would report an invalid argument
                logger.exception("internal error in %s()", name)
                raise as_error(errno.EIO) from error

        return super()._wrapper(name, call)
