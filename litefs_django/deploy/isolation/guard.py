"""The audit hook that refuses Python's calls in an isolated run, and the start of that run. It cannot be undone."""

import errno
import ipaddress
import os
import socket
import sys
import tempfile
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any

from litefs_django.deploy.isolation import callers, kernel, libraries, real_paths, services
from litefs_django.deploy.isolation.real_paths import of_content
from litefs_django.deploy.isolation.rules import Isolation
from litefs_django.deploy.isolation.stand_ins import StandIns

_CONNECTIONS = ("socket.connect", "socket.sendto", "socket.sendmsg")
_LOOKUPS = ("socket.getaddrinfo", "socket.gethostbyname")
_PROGRAMS = ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn")
_SIGNALS = ("os.kill", "os.killpg")

_guard: _Guard | None = None


def enter(isolation: Isolation, *, may_mount: bool = False) -> None:
    """Begin the isolation, before any code of the site runs. Further calls do nothing.

    If the process or its children `may_mount`, the kernel cannot confine their writes.
    """
    global _guard
    if _guard is None:
        _guard = _Guard(isolation)
        _guard.install(may_mount=may_mount)


def load_settings(isolation: Isolation, module: str, *, may_mount: bool = False) -> dict[str, Any]:
    """Begin the isolation, and return the settings of a module. Pass them to `services.replaced_settings` next."""
    enter(isolation, may_mount=may_mount)
    with libraries.explaining_failure(isolation):
        settings = {name: value for name, value in vars(import_module(module)).items() if name.isupper()}
    assert _guard is not None
    if isolation.has_services:
        services.protect_outside_storages(isolation)
        callers.track_migrations()
    else:
        _guard.go_offline()
        services.skip_log_servers()
        services.refuse_database_servers(isolation)
        callers.track_migrations(around=partial(libraries.explaining_failure, isolation))
    return settings


class _Guard:
    """Checks the audit events in `_checks`. A check refuses the call by raising an exception.

    Writes are checked from `install` on. Services, programs and signals are checked from `go_offline` on, which comes:

    - never, if the run has services;
    - after the settings are loaded, if it has online settings;
    - otherwise in `install`.
    """

    def __init__(self, isolation: Isolation) -> None:
        self._isolation = isolation
        self._is_online = True
        self._are_writes_confined = False  # by the kernel
        self._has_left_network = False  # so the kernel also blocks libraries and programs
        self._sockets: dict[int, int] = {}  # the inode of each descriptor that the settings have connected
        # The hook keeps this dictionary, so change it in place.
        self._checks = dict.fromkeys(real_paths.EVENTS, self._check_write)

    def install(self, *, may_mount: bool) -> None:
        isolation = self._isolation
        isolation.directory.mkdir(parents=True, exist_ok=True)
        _use_own_temporary_directory(isolation)
        # The network comes before the writes: leaving it may write below /proc.
        if isolation.has_online_settings:
            self._checks["socket.connect"] = self._remember_socket
        elif not isolation.has_services:
            self.go_offline()
        if not may_mount:
            self._are_writes_confined = kernel.confine_writes(isolation.writable_for_programs)
        StandIns(isolation, is_confined=self._are_writes_confined).install()
        checks = self._checks

        def on_event(event: str, arguments: tuple[Any, ...]) -> None:  # Python calls a function faster than a method
            if event in checks:
                checks[event](event, arguments)

        sys.addaudithook(on_event)

    def go_offline(self) -> None:
        """Refuse services, programs and signals from now on, and close the connections that the settings have made."""
        if not self._is_online:
            return
        self._is_online = False
        self._has_left_network = kernel.leave_network()
        # This also replaces `_remember_socket`.
        self._checks.update(dict.fromkeys(_CONNECTIONS, self._check_connection))
        self._checks.update(dict.fromkeys(_LOOKUPS, self._check_lookup))
        self._checks.update(dict.fromkeys(_PROGRAMS, self._check_program))
        self._checks.update(dict.fromkeys(_SIGNALS, self._check_signal))
        for descriptor, inode in self._sockets.items():
            with suppress(OSError):  # it is closed already
                _disconnect(descriptor, inode)

    def _remember_socket(self, event: str, arguments: tuple[Any, ...]) -> None:
        descriptor = arguments[0].fileno()
        self._sockets[descriptor] = os.fstat(descriptor).st_ino

    def _check_write(self, event: str, arguments: tuple[Any, ...]) -> None:
        for change in real_paths.changes(event, arguments):
            if not self._isolation.may_write(change.path):
                self._refuse_change(change)

    def _refuse_change(self, change: real_paths.Change) -> None:
        path = change.path
        if change.has_no_effect:  # callers expect the usual errors
            raise _as_error(errno.EEXIST if change.event == "os.mkdir" else errno.ENOENT, path)
        if "/__pycache__" in path or (sys.pycache_prefix and path.startswith(sys.pycache_prefix)):
            raise _as_error(errno.EACCES, path)  # Python continues without bytecode
        self._isolation.refuse("file", f"it changes {path}")

    def _check_connection(self, event: str, arguments: tuple[Any, ...]) -> None:
        address = arguments[1]
        if address is None:  # the socket is connected already
            return
        if isinstance(address, tuple):
            self._isolation.refuse("service", f"it connects to {address[0]}")
        path = os.fsdecode(address)
        if "\0" in path or not self._isolation.may_write(of_content(path)):
            self._isolation.refuse("service", f"it connects to {path!r}")

    def _check_lookup(self, event: str, arguments: tuple[Any, ...]) -> None:
        host = os.fsdecode(arguments[0] or "localhost")
        if host == socket.gethostname():  # for ALLOWED_HOSTS; this fails only if /etc/hosts lacks the name
            if callers.is_loading_settings():
                self._isolation.record("own name", "it looks up this computer's address")
        elif host != "localhost" and not _is_address(host):
            self._isolation.refuse("service", f"it connects to {host}")

    def _check_signal(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Refuse signals outside the run's process group: a site may stop or reload the process of a real PID file."""
        target, number = arguments
        is_own = event == "os.kill" and target > 0 and os.getpgid(target) == os.getpgrp()
        if number and not is_own:  # the signal 0 only tests if a process exists
            self._isolation.refuse("service", "it sends a signal to another process")

    def _check_program(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Allow a program only while the site starts, and only if the kernel confines it."""
        program = "a shell" if event == "os.system" else str(arguments[0])  # a command line may contain a secret
        if program == "/sbin/ldconfig":  # with which ctypes finds libraries
            return
        is_confined = self._are_writes_confined and self._has_left_network
        if not is_confined or not callers.is_starting() or callers.running_migration():
            self._isolation.refuse("program", f"it runs {program}")
        self._isolation.record("program", f"it runs {program}")  # the kernel may make it fail


def _use_own_temporary_directory(isolation: Isolation) -> None:
    if not isolation.may_write(of_content(os.environ.get("TMPDIR") or "/tmp")):
        (isolation.directory / "tmp").mkdir(exist_ok=True)
        os.environ["TMPDIR"] = str(isolation.directory / "tmp")
    tempfile.tempdir = None  # so that it reads TMPDIR again


def _is_address(host: str) -> bool:
    """Return True if a lookup needs no name server. Clients for metrics do one at import."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _disconnect(descriptor: int, inode: int) -> None:
    if os.fstat(descriptor).st_ino == inode:  # otherwise, another file now has this descriptor
        with socket.socket(fileno=os.dup(descriptor)) as connection:
            connection.shutdown(socket.SHUT_RDWR)


def _as_error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)
