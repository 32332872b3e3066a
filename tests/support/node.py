"""A node with the test project, under a real `manage.py litefs_run`."""

import json
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cached_property
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import psutil

from litefs_django.cluster.peers.control import ask
from litefs_django.cluster.standby import received_file
from litefs_django.conf.parse import parse_settings
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.ipc import shared_mounts
from litefs_django.ipc.node_file import _DEADLINE, NodeFile, is_litefs_up
from litefs_django.litefs.api import LiteFSClient
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.litefs.positions import Position
from litefs_django.system.errors import LiteFSError, MountError
from tests.support.applications import IDLE, python, web_server
from tests.support.endpoint import Endpoint
from tests.support.machine import ROOT, mount_points, unmount
from tests.support.processes import Processes

DATABASE = "db.sqlite3"

_QUERY = """
import json, sqlite3, sys
connection = sqlite3.connect(f"file:{sys.argv[1]}?mode=ro", uri=True)
print(json.dumps(connection.execute(sys.argv[2]).fetchall()))
"""


class Node(Processes, Endpoint):
    """A node with its paths under `directory`. Changes of its attributes apply to processes that start later."""

    def __init__(self, litefs: Mapping[str, Any], directory: Path) -> None:
        super().__init__(directory.with_name(f"{directory.name}.log"))
        self.name = litefs["NODE"]
        self.directory = directory
        self.mount, self.data, self.run_path = directory / "mount", directory / "data", directory / "run"
        self.media = directory / "media"
        paths = {"MOUNT_PATH": str(self.mount), "DATA_PATH": str(self.data), "RUN_PATH": str(self.run_path)}
        self.litefs: dict[str, Any] = {**litefs, **paths}
        self.django: dict[str, Any] = {}  # other settings: see project/settings.py
        self.environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": "tests.support.project.settings",
            "PYTHONFAULTHANDLER": "1",
            "PYTHONPATH": str(ROOT),
        }
        self.manage = ROOT / "tests/support/project/manage.py"
        self.server: str | None = None  # "gunicorn", "uvicorn" or "runserver"; without one, the application idles
        self.server_options: list[str] = []
        self.prefix: list[str] = []  # of each command, such as nsenter
        self.on_host: Callable[[], AbstractContextManager[None]] = nullcontext  # moves a thread to the node's network
        self.detector = LiteFSMount(self.mount)
        self.node_file = NodeFile(self.run_path)
        self._own_server: subprocess.Popen[bytes] | None = None

    def __repr__(self) -> str:
        return f"<Node {self.name}>"

    @cached_property
    def settings(self) -> LiteFSSettings:
        return parse_settings(self.litefs, {"default": DATABASE})

    @property
    def member(self) -> dict[str, Any]:
        """This node's entry in NODES. The nodes of a cluster share it."""
        member: dict[str, Any] = self.litefs["NODES"][self.name]
        return member

    @property
    def litefs_url(self) -> str:
        """The base URL of LiteFS's API."""
        return f"http://{self.node_file.litefs_address()}"

    @property
    def is_witness(self) -> bool:
        return "NODES" in self.litefs and bool(self.member.get("WITNESS"))

    def variables(self, **database: Any) -> dict[str, str]:
        """Return the environment of the project's processes. `database` changes keys of the default database."""
        django = self.django | {"DATABASE": self.django.get("DATABASE", {}) | database}
        settings = {"LITEFS_TEST_LITEFS": json.dumps(self.litefs), "LITEFS_TEST_SETTINGS": json.dumps(django)}
        return self.environment | settings

    def install(self, release: Path) -> None:
        """Let new processes import from this directory first. A second call also affects a litefs_run that runs."""
        link, current = (self.directory.with_name(f"{self.name}-{name}") for name in ("next", "current"))
        link.symlink_to(release)
        link.rename(current)
        self.environment["PYTHONPATH"] = f"{current}:{ROOT}"

    # Starting and stopping

    def application(self) -> list[str]:
        if self.server is None:
            return python(IDLE)
        return [*web_server(self.server, f"{self.address}:{self.port}"), *self.server_options]

    def command(self, *arguments: str, application: Sequence[str] | None = None) -> list[str]:
        """Return the litefs_run command with these options. Its log includes LiteFS's routine lines."""
        end = ["--witness"] if self.is_witness and not application else ["--", *(application or self.application())]
        return [sys.executable, str(self.manage), "litefs_run", "--verbosity=2", *arguments, *end]

    def start(
        self, *arguments: str, application: Sequence[str] | None = None, prefix: Sequence[str] = (), **options: Any
    ) -> None:
        """Start litefs_run, and return immediately. `options` are those of Popen."""
        assert not self.is_running, f"{self.name} runs already"
        self.forget_output()
        self._has_logged = False
        command = [*self.prefix, *prefix, *self.command(*arguments, application=application)]
        self.process = self._spawn(command, env=self.variables(), **options)

    def start_and_wait(self, *arguments: str, **options: Any) -> None:
        self.start(*arguments, **options)
        self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until a witness votes, a server is ready, or another application has printed its first line."""

        def is_ready() -> bool:
            was_running, is_ready = self.is_running, self.is_ready()
            assert is_ready or was_running, f"{self.name} has exited.\n{self.output()}"
            return is_ready

        self.wait_for(is_ready, f"{self.name} is ready")

    def start_server(self) -> None:
        """Start the server beside litefs_run or LiteFS, so that each of them can end without the other."""
        assert self._own_server is None
        self._own_server = self._spawn([*self.prefix, *self.application()], env=self.variables())

    def kill_server(self) -> None:
        """Kill the server of `start_server`, if there is one."""
        if self._own_server is not None:
            self._seen.update(self.processes("worker"))
            os.killpg(self._own_server.pid, signal.SIGKILL)
            self._own_server.wait()
            self._own_server = None

    def application_process(self) -> psutil.Process:
        return psutil.Process(self._own_server.pid) if self._own_server else super().application_process()

    def crash_litefs(self) -> None:
        """Kill LiteFS, and wait until litefs_run has mounted it again."""
        with self.remounting():
            self.litefs_process().kill()

    @contextmanager
    def remounting(self) -> Iterator[None]:
        """After the block, wait until a new LiteFS is up."""
        old = self.node_file.generation()
        yield
        self.wait_for(lambda: (new := self.node_file.generation()) != old and is_litefs_up(new), "LiteFS is back")

    def empty_wal(self) -> None:
        """Make LiteFS do what it does at each change of the role, and each time it reconnects. Not with Raft."""
        litefs = LiteFSClient(self.litefs_url, timeout=30)
        litefs.lock_database(DATABASE, 1)
        litefs.unlock_database(DATABASE, 1)

    def unmount(self) -> None:
        shared = [*self.litefs.get("SHARED_DIRECTORIES", {}).values(), self.django.get("MEDIA_ROOT")]
        for path in (self.mount, *map(Path, filter(None, shared))):
            while str(path) in mount_points():
                unmount(path)
            if path != self.mount:
                shared_mounts.release(path)

    def share_media(self) -> None:
        """Make `media` a shared directory, and the project's MEDIA_ROOT."""
        self.litefs["SHARED_DIRECTORIES"] = {"media": str(self.media)}
        self.django["MEDIA_ROOT"] = str(self.media)

    def clean_up(self) -> None:
        """Kill all processes, and unmount."""
        self.kill_remaining()
        self.kill_server()
        self.unmount()

    def assert_nothing_left(self) -> None:
        """Check that no process, mount or node file is left."""
        assert not self.remaining(), self.output()
        assert str(self.mount) not in mount_points()
        assert not (self.run_path / "node").exists()

    # Using the node

    def connect(self, timeout: float = 60.0) -> HTTPConnection:
        with self.on_host():
            return super().connect(timeout)

    def popen(self, command: Sequence[str], **options: Any) -> subprocess.Popen[str]:
        """Start a process of the project outside of the supervisor, in its own process group."""
        defaults: dict[str, Any] = {"env": self.variables(), "stdin": subprocess.DEVNULL}
        return subprocess.Popen([*self.prefix, *command], text=True, start_new_session=True, **defaults | options)

    def run_command(self, *arguments: str, timeout: float = 60) -> subprocess.CompletedProcess[str]:
        """Run a management command. `stdout` includes stderr."""
        command = [*self.prefix, sys.executable, str(self.manage), *arguments]
        pipes: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.run(command, env=self.variables(), text=True, timeout=timeout, check=False, **pipes)

    def succeed(self, *arguments: str) -> str:
        """Run a management command that must exit with 0, and return its output."""
        done = self.run_command(*arguments)
        assert done.returncode == 0, f"exit code {done.returncode}\n{done.stdout}"
        return done.stdout

    def tag(self, name: str) -> None:
        """Create a tag with the ORM, in a new process."""
        code = f"from tests.support.project.models import Tag; Tag.objects.create(name={name!r})"
        self.succeed("shell", "--no-imports", "--command", code)

    def tags(self, database: str = DATABASE) -> list[str]:
        """Return the names of all tags in commit order."""
        return [name for (name,) in self.query("SELECT name FROM cluster_tag ORDER BY id", database)]

    def query(self, sql: str, database: str = DATABASE) -> list[list[Any]]:
        """Return the rows, or raise CalledProcessError. A new process reads: the end of LiteFS can cause SIGBUS."""
        command = [sys.executable, "-IS", "-c", _QUERY, str(self.database(database)), sql]
        return list(json.loads(subprocess.run(command, capture_output=True, check=True).stdout))

    # States. Those that read the mount hang while LiteFS is paused.

    def database(self, name: str = DATABASE) -> Path:
        return self.mount / name

    def position(self, name: str = DATABASE) -> Position | None:
        return self.detector.position(name)

    def status(self) -> dict[str, Any]:
        """Return the supervisor's status; {} if it does not answer."""
        with suppress(LiteFSError):
            return dict(ask(self.run_path, "status", timeout=30))
        return {}

    def lease_status(self) -> dict[str, Any]:
        """Return the status of the lease process; {} if it does not answer."""
        return self.status().get("lease") or {}

    def lease_deadline(self) -> float:
        """Return the end of the lease according to the node file, in seconds of CLOCK_BOOTTIME; 0 without a lease."""
        return memoryview((self.run_path / "node").read_bytes()).cast("Q")[_DEADLINE] / 1e9

    def report(self) -> dict[str, Any]:
        """Return what litefs_status says about the cluster."""
        return dict(json.loads(self.run_command("litefs_status", "--format=json").stdout.splitlines()[-1]))

    @property
    def is_answering(self) -> bool:
        """True if the node runs and has data."""
        return self.is_running and not self.is_witness

    def is_up(self) -> bool:
        """Return True if LiteFS is up according to the node file, or to the mount for a release that is too old."""
        if self.node_file.has_other_format:
            return self.detector.device() is not None
        return is_litefs_up(self.node_file.generation())

    def is_serving(self) -> bool:
        """Return True if LiteFS answers on the mount, and has been in sync."""
        with suppress(MountError):
            return self.detector.device() is not None and self.detector.lag() is not None
        return False

    def is_ready(self) -> bool:
        if self.is_witness:
            return self.votes()
        if self.server is None:
            return bool(self.found("app | "))
        with suppress(OSError, HTTPException):
            return self.fetch("GET", "/litefs/readiness", timeout=10).status == 200
        return False

    def votes(self) -> bool:
        return bool(self.lease_status().get("votes"))

    def is_voting(self) -> bool:
        """Return True if the node votes according to the node file, or to its status for a release that is too old."""
        return self.votes() if self.node_file.has_other_format else self.node_file.is_voting()

    def is_primary(self) -> bool:
        """Return True if the node can write."""
        with suppress(MountError):
            if self.is_up() and not (self.data / "dbs" / DATABASE).exists():
                # Looking for a missing file on the mount can deadlock LiteFS while its role changes.
                return self.status().get("role") == "primary"
            return self.is_up() and self.detector.is_primary(DATABASE)
        return False

    def follows(self, primary: Node) -> bool:
        """Return True if this node is a replica of `primary`, and has been in sync."""
        return self.status().get("primary") == primary.name and self is not primary and self.is_serving()

    def standby_names(self) -> list[str]:
        """Return the standbys in this node's record."""
        return list((self.lease_status().get("in_sync") or {}).get("receivers", ()))

    def has_standby(self) -> bool:
        """Return True if another node receives each write of this primary, or need not (without SYNCHRONOUS_MODE)."""
        # ReceivedFile would refuse the file of an earlier release, which begins with the same words.
        _, grant, state = struct.unpack_from("=3Q", (self.run_path / received_file.NAME).read_bytes())
        # Commits also wait while the first standby is being chosen.
        return not grant or (state == received_file.State.WAITING and bool(self.standby_names()))
