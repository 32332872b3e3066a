"""Starts and stops the nodes of a cluster on this computer. The example project uses it, too."""

import ctypes
import json
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from dataclasses import KW_ONLY, dataclass
from functools import partial
from glob import glob
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from litefs_django.deploy.local.node_description import database_name
from litefs_django.ipc import shared_mounts
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.errors import LiteFSError, MountError
from litefs_django.system.mount_table import is_mounted, mounts_in, unmount_command
from litefs_django.system.processes import exit_reason
from litefs_django.system.threads import run_in_thread
from litefs_django.system.waiting import wait_for

START_TIMEOUT = 120.0  # seconds
_STOP_TIMEOUT = 30.0
_KEPT_LINES = 200
_LAST_LINES = 10  # in a message about a failure
_PR_SET_PDEATHSIG = 1  # prctl(2)


class NodeError(LiteFSError):
    """A node has failed to start, to run a command or to stop cleanly."""


@dataclass(eq=False, repr=False)
class Node:
    """One `litefs_run`, with its child processes and the last lines of their output.

    A thread reads that output. It looks at `show` and `reword` for each line, so they may be changed at any time.
    """

    name: str
    port: int  # of its server
    manage_py: Sequence[str]  # the command line up to the name of a management command
    arguments: Sequence[str]  # of litefs_run
    variables: Mapping[str, str]  # added to the environment of this process
    _: KW_ONLY
    directory: Path | None = None  # in which its processes start
    other_manage_py: Sequence[str] = ()  # replaces `manage_py` for all commands but litefs_run
    ends_with_thread: bool = False  # it also stops if the thread that has started it is killed
    show: bool = False  # its output is printed
    reword: Callable[[str], str] | None = None  # returns each line as it is printed

    def __post_init__(self) -> None:
        self.url = f"http://127.0.0.1:{self.port}"
        self.environment = {**os.environ, "PYTHONUNBUFFERED": "1", **self.variables}
        self.output: deque[str] = deque(maxlen=_KEPT_LINES)
        self.process: subprocess.Popen[str] | None = None  # None again after `kill`, `stop` or `take_exit_code`
        self._reading: Future[None] | None = None  # of the last process's output

    def start(self) -> None:
        before_exec = None
        if self.ends_with_thread:
            before_exec = partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, int(signal.SIGTERM), 0, 0, 0)
        # In its own session, the node does not receive Ctrl-C. This process stops it.
        self.process = subprocess.Popen(
            [*self.manage_py, "litefs_run", *self.arguments],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
            preexec_fn=before_exec,
        )
        self._reading = run_in_thread(partial(self._read_output, self.process))

    def _read_output(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        with process.stdout as lines:
            for line in lines:
                self.output.append(line)
                text = self.reword(line) if self.reword else line
                if self.show and text:
                    with suppress(OSError):  # the node must not wait for a closed terminal
                        sys.stdout.write(f"{self.name} | {text}")
                        sys.stdout.flush()

    def last_lines(self) -> str:
        return "".join(f"{self.name} | {line}" for line in list(self.output)[-_LAST_LINES:])

    def is_running(self) -> bool:
        return self.process is not None and not _has_exited(self.process)

    def take_exit_code(self) -> int | None:
        """Return the return code once, if the node has ended without `kill` or `stop`."""
        process = self.process
        if process is None or not _has_exited(process):
            return None
        self.process = None
        return process.wait()

    def kill(self) -> None:
        """Kill all processes of the node, as in a power failure."""
        assert self.process is not None
        process = self.process
        self.process = None
        send_signal(signal.SIGKILL, process.pid, *descendants(process.pid))
        process.wait()

    def stop(self) -> None:
        """Send SIGTERM, like systemd and Docker. Raise NodeError if the node does not stop cleanly."""
        if self.process is None:
            return
        self.process.send_signal(signal.SIGTERM)
        try:
            code = self.process.wait(_STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self.kill()
            raise NodeError(f"{self.name} did not stop within {_STOP_TIMEOUT:.0f} s, and was killed.") from None
        self.process = None
        if code not in (0, -signal.SIGTERM):  # SIGTERM kills litefs_run while it still reads the settings
            raise NodeError(f"{self.name} did not stop cleanly ({exit_reason(code)}).")

    def check_running(self) -> None:
        """Raise NodeError, with the node's output, if it has exited."""
        if not self.is_running():
            assert self._reading is not None, "the node was never started"
            wait([self._reading], timeout=1)  # for its last lines
            self.take_exit_code()
            raise NodeError(f"{self.name} has exited during its start:\n{''.join(self.output).rstrip()}")

    def wait_until_it_answers(self, path: str = "/") -> None:
        """Wait for the status 200. Raise NodeError after a timeout, or if the node exits."""

        def is_answering() -> bool:
            self.check_running()
            return answers(self.port, path)

        if not wait_for(is_answering, START_TIMEOUT, pause=0.1):
            raise NodeError(f"{self.name} did not answer within {START_TIMEOUT:.0f} s:\n{''.join(self.output)}")

    @property
    def mount_path(self) -> Path:
        return Path(self.environment["LITEFS_MOUNT_PATH"])

    def manage(self, *arguments: str, **environment: str) -> str:
        """Run a management command on this node, and return its output. Raise NodeError if it fails."""
        ended = self.run(*arguments, **environment)
        if ended.returncode:
            raise NodeError(f"manage.py {arguments[0]} failed on {self.name}:\n{ended.stdout.rstrip()}")
        return ended.stdout

    def run(self, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*(self.other_manage_py or self.manage_py), *arguments],
            cwd=self.directory,
            env={**self.environment, **environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        )


def _has_exited(process: subprocess.Popen[str]) -> bool:
    # Not with Popen.poll(): Ctrl-C in that method can leave its lock taken, and wait() then never returns.
    try:
        return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:  # it has been waited for
        return True


def answers(port: int, path: str) -> bool:
    with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", path)
        with connection.getresponse() as response:
            response.read()
            return response.status == 200
    return False


def find_primary(mount_paths: Mapping[str, Path]) -> str | None:
    """Return the name of the node whose mount is that of the primary."""
    for name, path in mount_paths.items():
        with suppress(MountError):  # its LiteFS is not running
            if LiteFSMount(path).is_primary(database_name("default")):
                return name
    return None


def descendants(pid: int) -> list[int]:
    """Return the process ids of all child processes, recursively."""
    found: list[int] = []
    for of_thread in glob(f"/proc/{pid}/task/*/children"):  # each thread lists only those that it has started
        with suppress(OSError):  # the thread has ended
            for child in Path(of_thread).read_text().split():
                found += [int(child), *descendants(int(child))]
    return found


def send_signal(number: int, *pids: int) -> None:
    """Send the signal to those processes that still exist."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def node_variables(directory: Path, web_ports: Mapping[str, int]) -> dict[str, dict[str, str]]:
    """Return the variables from which the settings of each node take LITEFS."""
    # On one machine, each relay needs a port of its own. The servers do not listen yet, so a free port may be one of
    # theirs. With twice as many, enough are left.
    relay_ports = [port for port in free_ports(2 * len(web_ports)) if port not in web_ports.values()]
    members = {
        name: {"ADDRESS": "127.0.0.1", "URL": f"http://127.0.0.1:{port}", "RELAY_PORT": relay_port}
        for (name, port), relay_port in zip(web_ports.items(), relay_ports, strict=False)
    }
    shared = {"LITEFS_NODES": json.dumps(members), "LITEFS_SECRET": secrets.token_urlsafe(32)}
    paths = {"LITEFS_MOUNT_PATH": "mount", "LITEFS_DATA_PATH": "data", "LITEFS_RUN_PATH": "run"}
    return {
        name: {"NODE": name, **shared, **{key: str(directory / name / path) for key, path in paths.items()}}
        for name in web_ports
    }


def free_ports(count: int) -> list[int]:
    """Return ports that are not in use."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for probe in sockets:
            probe.bind(("127.0.0.1", 0))
        return [probe.getsockname()[1] for probe in sockets]


def stop_all(nodes: Sequence[Node]) -> list[str]:
    """Stop the nodes at the same time. Return a sentence for each one that did not stop cleanly."""
    with ThreadPoolExecutor() as pool:
        stops = [pool.submit(node.stop) for node in nodes]
    return [str(stop.exception()) for stop in stops if stop.exception()]


def unmount_all(directory: Path) -> list[Path]:
    """Remove the mounts that killed nodes have left behind, and return them."""
    if sys.platform != "linux":
        return []
    shared = release_shared(directory)
    mounts = [path for path in mounts_in(directory.resolve()) if is_mounted(path)]
    for mount in mounts:
        subprocess.run(["umount", "--lazy", mount] if os.geteuid() == 0 else unmount_command(mount))
    return shared + mounts


def release_shared(directory: Path) -> list[Path]:
    """Make the shared directories of killed nodes local again, and return them. Settings may use them at the start."""
    paths = [path for path in dict.fromkeys(mounts_in(directory.resolve())) if not is_mounted(path)]
    for path in paths:
        shared_mounts.release(path)
    return paths
