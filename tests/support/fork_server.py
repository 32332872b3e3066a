"""Starts the tests' Django processes as forks of one that has imported Django, in a fifth of the time.

While `ForkServer` runs, `subprocess.Popen` uses it for each command that `_as_request` accepts. The new process is a
child of the caller, with the given environment, directory, files and network. It imports litefs_django itself, and so
does every process that it starts: nothing of the code under test is shared or skipped.

With `FORKED` in its environment, any Python command is a fork, and so are the Django processes that it starts.
"""

import atexit
import ctypes
import faulthandler
import fcntl
import gc
import importlib
import inspect
import io
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any

FORKED = {"LITEFS_TEST_FORKED": "1"}

# Only gunicorn reads the environment when it is imported, and none the settings.
PRELOADED = (
    "cryptography.x509",
    "django.contrib.admin",
    "django.contrib.auth.apps",
    "django.contrib.contenttypes.apps",
    "django.core.asgi",
    "django.core.management.commands.makemigrations",
    "django.core.management.commands.migrate",
    "django.core.wsgi",
    "django.db.backends.sqlite3.base",
    "django.template.defaulttags",
    "django.views.generic",
    "gunicorn.app.wsgiapp",
    "packaging.requirements",
    "psutil",
    "tarfile",
    "tomllib",
    "uvicorn",
    "yaml",
)

# A file of one of these names in PYTHONPATH is meant to change how Python starts, or to hide a package.
_OVERRIDES = {"sitecustomize", *(name.partition(".")[0] for name in PRELOADED)}
_READ_AT_START = ("COVERAGE_PROCESS_START", "LANG", "LC_ALL", "LD_PRELOAD", "PYTHONWARNINGS")
_UNSUPPORTED = ("executable", "preexec_fn", "shell", "gid", "uid")
_PR_SET_CHILD_SUBREAPER = 36

_libc = ctypes.CDLL(None, use_errno=True)
_execute_child = subprocess.Popen._execute_child
_signature = inspect.signature(_execute_child)


class ForkServer:
    """A context manager. The server starts with the first process that needs it.

    `connection` leads to a server that runs already.
    """

    def __init__(self, connection: socket.socket | None = None) -> None:
        self._lock = threading.Lock()
        self._socket = connection
        self._server: subprocess.Popen[bytes] | None = None
        self._environment = dict(os.environ)

    def __enter__(self) -> None:
        def execute_child(process: Any, *arguments: Any) -> None:
            options = _signature.bind(process, *arguments).arguments
            if (request := _as_request(options, self._environment)) is None:
                _execute_child(process, *arguments)
                return
            process.pid, process._child_created = self._fork(request, options), True
            process._close_pipe_fds(*(value for name, value in options.items() if name.endswith(("read", "write"))))

        subprocess.Popen._execute_child = execute_child

    def __exit__(self, *error: object) -> None:
        subprocess.Popen._execute_child = _execute_child
        if self._socket is not None:
            self._socket.close()
        if self._server is not None:
            self._server.kill()
            self._server.wait()

    def _fork(self, request: dict[str, Any], options: dict[str, Any]) -> int:
        """Return the id of the new process."""
        streams = (options["p2cread"], options["c2pwrite"], options["errwrite"])
        files = {number: number if stream == -1 else stream for number, stream in enumerate(streams)}
        files |= {number: number for number in options["pass_fds"]}
        message = json.dumps({**request, "files": list(files)}).encode()
        with self._lock, open(request["network"], "rb") as network:
            connection = self._connect()
            with _adopting_orphans():
                socket.send_fds(connection, [message], [network.fileno(), *files.values()])
                return int(connection.recv(100))

    def _connect(self) -> socket.socket:
        if self._socket is None:
            self._socket, end = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with end:
                command = [sys.executable, "-P", __file__]
                self._server = subprocess.Popen(
                    command, stdin=end.fileno(), env=self._environment, start_new_session=True
                )
            assert self._socket.recv(100) == b"ready"
        return self._socket


def _as_request(options: dict[str, Any], servers_environment: dict[str, str]) -> dict[str, Any] | None:
    """Return what the server needs; None unless this is a plain Python with the settings of a project of its own."""
    environment = options["env"] or {}
    has_project = environment.get("DJANGO_SETTINGS_MODULE", "tests.unit.settings") != "tests.unit.settings"
    if not has_project and FORKED.keys().isdisjoint(environment):
        return None
    if any(options[name] for name in _UNSUPPORTED) or options["umask"] != -1 or options["process_group"] != -1:
        return None
    if any(environment.get(name) != servers_environment.get(name) for name in _READ_AT_START):
        return None
    paths = [path for path in environment.get("PYTHONPATH", "").split(os.pathsep) if path]
    added = [Path(path) for path in paths if not path.startswith((sys.prefix, sys.base_prefix))]
    if any(file.stem in _OVERRIDES for path in added for file in path.glob("*")):
        return None
    command, network = list(map(os.fspath, options["args"])), "/proc/thread-self/ns/net"
    if command[0] == "nsenter" and command[1].startswith("--net="):
        command, network = command[2:], command[1].removeprefix("--net=")
    if command[0] != sys.executable or (command[1].startswith("-") and command[1] not in ("-c", "-m")):
        return None
    return {
        "arguments": command[1:],
        "environment": {name: os.fspath(value) for name, value in environment.items()},
        "paths": paths,
        "directory": os.path.abspath(options["cwd"] or "."),
        "network": network,
        "new_session": options["start_new_session"],
        "umask": int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8),
    }


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """The server forks twice. This makes the orphan a child of this process, which can then wait for it."""
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        _libc.prctl(_PR_SET_CHILD_SUBREAPER, 0)


# The server's side.


def _preload() -> None:
    gc.disable()
    for name in PRELOADED:
        importlib.import_module(name)
    for name in [name for name in sys.modules if name.partition(".")[0] == "gunicorn"]:
        del sys.modules[name]  # it keeps the directory in which it was imported; what it has imported stays
    assert not sys.modules["django.conf"].settings.configured
    gc.freeze()
    gc.set_threshold(50_000)  # most processes end before they have much garbage
    gc.enable()


def _serve() -> list[str]:
    """Fork for each request. Only the new processes return, with Python's arguments."""
    request, descriptors = _fork_for_requests()
    _take_over(request, descriptors)
    if not FORKED.keys().isdisjoint(os.environ):
        # A process can adopt only its own descendants, so it needs its own server.
        connection, servers_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with servers_end:
            if is_server := not os.fork():
                os.dup2(servers_end.fileno(), 0)
        if is_server:
            connection.close()
            return _serve()
        assert connection.recv(100) == b"ready"
        ForkServer(connection).__enter__()
    return list(request["arguments"])


def _fork_for_requests() -> tuple[dict[str, Any], list[int]]:
    with socket.socket(fileno=0) as connection:
        connection.send(b"ready")
        while True:
            message, descriptors, _, _ = socket.recv_fds(connection, 1 << 18, 32)
            if not message:
                os._exit(0)
            request, (reader, writer) = json.loads(message), os.pipe()
            if not (parent := os.fork()):
                _detach(request, reader, writer)
                connection.detach()
                return request, descriptors
            for descriptor in (writer, *descriptors):
                os.close(descriptor)
            os.waitpid(parent, 0)
            with open(reader, "rb") as pid:
                connection.send(pid.read())


def _detach(request: dict[str, Any], reader: int, writer: int) -> None:
    """Continue in a new process, and send its id. It is in its own session by then, if it asks for one."""
    if os.fork():
        os._exit(0)
    if request["new_session"]:
        os.setsid()
    os.write(writer, b"%d" % os.getpid())
    os.close(writer)
    os.close(reader)


def _take_over(request: dict[str, Any], descriptors: list[int]) -> None:
    """Give this process what it would have inherited from the caller."""
    network, *files = descriptors
    if os.fstat(network).st_ino != os.stat("/proc/self/ns/net").st_ino and _libc.setns(network, 0):
        raise OSError(ctypes.get_errno(), "setns")
    copies = [fcntl.fcntl(file, fcntl.F_DUPFD, max(request["files"]) + 1) for file in files]
    for descriptor in descriptors:
        os.close(descriptor)
    for copy, number in zip(copies, request["files"], strict=True):
        os.dup2(copy, number)
        os.close(copy)
    os.chdir(request["directory"])
    os.umask(request["umask"])
    for path in os.environ.get("PYTHONPATH", "").split(os.pathsep):
        with suppress(ValueError):
            sys.path.remove(path)
    sys.path[:0] = request["paths"]
    os.environ.clear()
    os.environ.update(request["environment"])
    time.tzset()
    _open_streams()


def _open_streams() -> None:
    is_unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
    with ExitStack() as streams:
        sys.stdin = sys.__stdin__ = streams.enter_context(open(0, closefd=False))
        for number, name in ((1, "stdout"), (2, "stderr")):
            stream = io.TextIOWrapper(
                streams.enter_context(open(number, "wb", buffering=0 if is_unbuffered else -1, closefd=False)),
                errors=getattr(sys, name).errors,
                line_buffering=name == "stderr" or os.isatty(number),
                write_through=is_unbuffered,
            )
            setattr(sys, name, stream)
            setattr(sys, f"__{name}__", stream)
        streams.pop_all()
    if os.environ.get("PYTHONFAULTHANDLER"):
        faulthandler.enable()


def _run(first: str, *others: str) -> None:
    """Do what `python` does with these arguments."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    if first == "-c":
        sys.argv, sys.path[:0] = [first, *others[1:]], [""]
        exec(compile(others[0], "<string>", "exec"), vars(main))
    elif first == "-m":
        sys.argv, sys.path[:0] = [first, *others[1:]], [os.getcwd()]
        runpy._run_module_as_main(others[0])
    else:
        sys.argv, sys.path[:0] = [first, *others], [os.path.dirname(os.path.realpath(first))]
        runpy.run_path(first, run_name="__main__")


@contextmanager
def _exiting_quickly() -> Iterator[None]:
    """Freeing all modules is a third of a short command. A process skips that unless files or threads remain."""
    inherited = set(os.listdir("/proc/self/fd"))
    code: int | str = 0
    try:
        yield
    except SystemExit as error:
        code = 0 if error.code is None else error.code
    with suppress(OSError, ValueError):
        if isinstance(code, int) and threading.active_count() == 1 and inherited == set(os.listdir("/proc/self/fd")):
            atexit._run_exitfuncs()
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code)
    sys.exit(code)


if __name__ == "__main__":
    _preload()
    _arguments = _serve()
    with _exiting_quickly():
        _run(*_arguments)
