"""Nodes under a real `manage.py litefs_run`."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import psutil

from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.errors import MountError
from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.synchronous.received_file import ReceivedFile, State
from litefs_django._litefs.system.node_file import NodeFile, is_litefs_up
from tests.cluster.run.applications import IDLE, python
from tests.machine import SECRET, free_ports, mount_points, unmount, wait_until

ROOT = Path(__file__).parents[3]
MANAGE = Path(__file__).with_name("manage.py")
DATABASE = "db.sqlite3"
# The format of litefs_run's log (supervisor/processes/output.py). The rest of a line is its source and its text.
LOGGED = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}[+-]\d\d:\d\d [A-Z]+ \S+ (?=[\w-]+ \| )")
STATIC = {"LEADER_ELECTION": "static", "PRIMARY": "node1", "LITEFS_YML": {"lease": {"reconnect-delay": "100ms"}}}


class SupervisedNode:
    """One node. As a context manager, it kills all processes and unmounts at the end."""

    def __init__(self, litefs: Mapping[str, Any], directory: Path, binary: Path) -> None:
        self.directory = directory
        self.binary = binary
        self.manage = MANAGE
        self.mount, self.data, self.run_path = directory / "mount", directory / "data", directory / "run"
        self.litefs = {
            "BINARY": str(binary),
            **litefs,
            "MOUNT_PATH": str(self.mount),
            "DATA_PATH": str(self.data),
            "RUN_PATH": str(self.run_path),
        }
        self.environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "tests.cluster.project_settings",
            "LITEFS_TEST_DATABASE": DATABASE,
            "PYTHONPATH": str(ROOT),
        }
        self.prefix: list[str] = []  # of each command, for instance `ip netns exec NAME`
        self.detector = LiteFSMount(self.mount)
        self.node_file = NodeFile(self.run_path)
        self.process: subprocess.Popen[str] | None = None
        # "litefs_run | ...": the log without times, levels and nodes. "app | ...": the application.
        self.lines: list[str] = []
        self._reader: threading.Thread | None = None
        self._seen: set[psutil.Process] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.clean_up()

    def command(self, *arguments: str, application: Sequence[str] | None = None) -> list[str]:
        """Return the litefs_run command with these options. By default, the application idles."""
        return [sys.executable, str(self.manage), "litefs_run", *arguments, "--", *(application or python(IDLE))]

    def litefs_json(self) -> str:
        """LITEFS, for `tests.cluster.project_settings`."""
        return json.dumps(self.litefs)

    def start(
        self, *arguments: str, application: Sequence[str] | None = None, prefix: Sequence[str] = (), **options: Any
    ) -> None:
        """Start litefs_run. Return immediately."""
        self._start([*self.prefix, *prefix, *self.command(*arguments, application=application)], **options)

    def _start(self, command: Sequence[str], **options: Any) -> None:
        self.lines = []
        self.environment["LITEFS_TEST_LITEFS"] = self.litefs_json()
        self.process = subprocess.Popen(
            command,
            cwd=self.directory.parent,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            **{"stdin": subprocess.DEVNULL, **options},
        )
        self._reader = threading.Thread(target=self._read, args=(self.process,), daemon=True)
        self._reader.start()

    def start_as_witness(self, wait_for: str = "This node votes.") -> None:
        """Start the node as a witness. Return once its log contains `wait_for`."""
        self._start([*self.prefix, sys.executable, str(self.manage), "litefs_run", "--witness"])
        self.wait_for_line(wait_for)

    def start_and_wait(self, *arguments: str, application: Sequence[str] | None = None, **options: Any) -> None:
        """Start litefs_run. Return after the application's first line."""
        self.start(*arguments, application=application, **options)
        self.wait_for_line("app | ")

    def _read(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        lines, has_logged = self.lines, False
        with process.stdout:
            for line in process.stdout:
                text = LOGGED.sub("", line, count=1)
                # The application starts after the first logged line. Before that, manage.py itself writes.
                lines.append(f"{'app | ' if text == line and has_logged else ''}{text}".rstrip("\n"))
                has_logged |= text != line

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def output(self) -> str:
        return "\n".join(self.lines)

    def found(self, text: str) -> list[str]:
        """Return the output lines that contain `text`."""
        return [line for line in list(self.lines) if text in line]

    def wait_for_line(self, text: str, count: int = 1, timeout: float = 100.0) -> str:
        """Wait until `count` lines contain `text`. Return the last of them."""

        def enough() -> bool:
            if len(self.found(text)) >= count:
                return True
            assert self.process is None or self.process.poll() is None or len(self.found(text)) >= count, (
                f"litefs_run exited: {self.process.returncode}\n{self.output()}"
            )
            return False

        wait_until(enough, f"{count} x {text!r}", timeout=timeout, context=self.output)
        return self.found(text)[count - 1]

    def wait_for(self, condition: Callable[[], object], what: str, timeout: float = 100.0) -> None:
        def holds() -> bool:
            with suppress(MountError, FileNotFoundError):
                return bool(condition())
            return False

        wait_until(holds, what, timeout=timeout, context=self.output)

    def follows(self, primary: SupervisedNode) -> bool:
        """Return True if this node is a replica of `primary` and has been in sync."""
        return self.detector.primary_name() == primary.name and self.detector.lag() is not None

    def has_standby(self) -> bool:
        """Return True if another node receives each write of this primary, or need not (without SYNCHRONOUS_MODE)."""
        received = ReceivedFile(self.run_path)
        if not received.grant():
            return True
        # Commits also wait while the first standby is being chosen.
        return received.state() is State.WAITING and bool(self.standby_name())

    def standby_name(self) -> str:
        """Return the name of the standby in this node's record; "" if there is none."""
        return next(iter(self.standby_names()), "")

    def standby_names(self) -> list[str]:
        return list((self.lease_status().get("in_sync") or {}).get("receivers", ()))

    def lease_status(self) -> dict[str, Any]:
        """Return the status of this node's lease process; {} if it does not answer."""
        return ask(self.run_path, "status", timeout=30).get("lease") or {}

    def children(self) -> list[psutil.Process]:
        """Return the supervisor's running descendants."""
        found = psutil.Process(self.pid).children(recursive=True)
        self._seen.update(found)
        running = []
        for process in found:
            with suppress(psutil.NoSuchProcess):
                running += [process] if process.status() != psutil.STATUS_ZOMBIE else []
        return running

    def litefs_process(self) -> psutil.Process:
        """Wait for the LiteFS process."""
        return self._the_child(of_litefs=True)

    def lease_processes(self) -> list[psutil.Process]:
        """Return the running lease processes: one or none."""
        return [child for child in self.children() if "litefs_django._litefs.election" in child.cmdline()]

    def application_process(self) -> psutil.Process:
        """Wait for the application's first process."""
        return self._the_child(of_litefs=False)

    def _the_child(self, *, of_litefs: bool) -> psutil.Process:
        def found() -> list[psutil.Process]:
            with suppress(psutil.NoSuchProcess):  # a starting node runs short commands
                direct = [process for process in self.children() if process.ppid() == self.pid]
                leases = self.lease_processes()
                such = [it for it in direct if it not in leases and self._is_litefs(it) == of_litefs]
                return such if len(such) == 1 else []
            return []

        return wait_until(found, "one such child", context=self.output)[0]

    def _is_litefs(self, process: psutil.Process) -> bool:
        with suppress(psutil.NoSuchProcess):
            return bool(process.cmdline()[:2] == [self.litefs["BINARY"], "mount"])
        return False

    def is_serving(self) -> bool:
        with suppress(MountError):
            return self.detector.device() is not None and self.detector.lag() is not None
        return False

    def stop(self, timeout: float = 60.0, number: int = signal.SIGTERM) -> int:
        """Send SIGTERM. Return the exit code of litefs_run."""
        assert self.process is not None
        self.process.send_signal(number)
        return self.wait(timeout)

    def wait(self, timeout: float = 60.0) -> int:
        """Wait until litefs_run exits. Return its exit code."""
        assert self.process is not None
        assert self._reader is not None
        try:
            code = self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"litefs_run did not exit within {timeout} s\n{self.output()}") from None
        self._reader.join(5)
        return code

    def kill(self) -> None:
        """Send SIGKILL to the supervisor."""
        self.children()
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def kill_all(self) -> None:
        """Send SIGKILL to all processes of the node, as in a power failure."""
        processes = self.children()
        self.kill()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()

    def clean_up(self) -> None:
        """Kill all remaining processes and unmount."""
        if self.process is None:
            return
        if self.process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                self.children()
            self.process.kill()
            self.process.wait()
        for process in self._seen:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        if self._reader is not None:
            self._reader.join(5)
        while str(self.mount) in mount_points():
            unmount(self.mount)

    def popen(self, command: Sequence[str], **options: Any) -> subprocess.Popen[str]:
        """Start a process of the project on this node outside of the supervisor, in its own process group."""
        self.environment["LITEFS_TEST_LITEFS"] = self.litefs_json()
        return subprocess.Popen(
            [*self.prefix, *command],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
            **options,
        )

    def run_command(self, *arguments: str, timeout: float = 60) -> subprocess.CompletedProcess[str]:
        """Run a manage.py command on this node. `stdout` includes stderr."""
        self.environment["LITEFS_TEST_LITEFS"] = self.litefs_json()
        return subprocess.run(
            [*self.prefix, sys.executable, str(self.manage), *arguments],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout,
            check=False,
        )

    @property
    def http_port(self) -> int:
        """Port of LiteFS's HTTP API, without Raft."""
        port: int = self.litefs["NODES"][self.litefs["NODE"]]["HTTP_PORT"]
        return port

    def promote(self) -> None:
        """Make this node the primary through LiteFS's API. Nothing must be written meanwhile."""

        def is_accepted() -> bool:
            with socket.create_connection(("127.0.0.1", self.http_port), timeout=5) as connection:
                connection.sendall(b"POST /promote HTTP/1.0\r\n\r\n")
                answer: bytes = connection.makefile("rb").readline()
                return b" 200 " in answer

        self.wait_for(is_accepted, "POST /promote is accepted")
        self.wait_for(lambda: self.detector.is_primary(DATABASE), "this node is primary")

    @property
    def name(self) -> str:
        name: str = self.litefs["NODE"]
        return name

    def is_primary(self) -> bool:
        """Return True if the node can write; False while its LiteFS does not answer."""
        with suppress(MountError):
            return self.is_up() and self.detector.is_primary(DATABASE)
        return False

    def is_up(self) -> bool:
        """Return True if LiteFS is up according to the node file."""
        return is_litefs_up(self.node_file.generation())

    def assert_nothing_left(self) -> None:
        """Check that no process, mount or node file is left."""
        alive = [process for process in self._seen if process.is_running() and process.status() != psutil.STATUS_ZOMBIE]
        assert not alive, self.output()
        assert str(self.mount) not in mount_points()
        assert not (self.run_path / "node").exists()


def static_nodes(count: int, directory: Path, binary: Path, **litefs: Any) -> list[SupervisedNode]:
    """Return nodes of a static cluster, not started; node1 is the primary."""
    return _nodes(count, directory, binary, {**STATIC, **litefs})


def raft_nodes(count: int, directory: Path, binary: Path, *, witnesses: int = 0, **litefs: Any) -> list[SupervisedNode]:
    """Return nodes of a Raft cluster, not started; the last `witnesses` are witnesses."""
    nodes = _nodes(count, directory, binary, {"LEADER_ELECTION": "raft", "SECRET": SECRET, **litefs})
    members = nodes[0].litefs["NODES"]
    for member, port in zip(members.values(), free_ports(count), strict=True):
        member["RELAY_PORT"] = port
    for node in nodes[count - witnesses :]:
        members[node.name]["WITNESS"] = True
    return nodes


def elected_nodes(count: int, directory: Path, binary: Path, lease: Mapping[str, Any]) -> list[SupervisedNode]:
    """Return nodes of a cluster, not started. `lease` is the part of LITEFS about the election."""
    return _nodes(count, directory, binary, lease)


def primary_of(nodes: Sequence[SupervisedNode]) -> SupervisedNode:
    """Wait until exactly one of the nodes is the primary. Return it."""

    def found() -> list[SupervisedNode]:
        return [node for node in nodes if node.is_primary()]

    nodes[0].wait_for(lambda: len(found()) == 1, "one node is the primary")
    return found()[0]


def wait_equal(nodes: Sequence[SupervisedNode], name: str = DATABASE) -> None:
    """Wait until all nodes have the database at the same position."""

    def positions() -> set[object]:
        return {node.detector.position(name) for node in nodes}

    nodes[0].wait_for(lambda: len(positions()) == 1 and None not in positions(), "the positions are equal", timeout=60)


def _nodes(count: int, directory: Path, binary: Path, litefs: Mapping[str, Any]) -> list[SupervisedNode]:
    names = [f"node{number}" for number in range(1, count + 1)]
    members = {
        name: {"ADDRESS": "127.0.0.1", "HTTP_PORT": port} for name, port in zip(names, free_ports(count), strict=True)
    }
    return [SupervisedNode({**litefs, "NODES": members, "NODE": name}, directory / name, binary) for name in names]
