"""Real LiteFS clusters on this machine, without the supervisor.

Everything waits for a condition. On a timeout the error names the condition and shows LiteFS's logs.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from litefs_django._litefs.config.generate import ConfigGenerator
from litefs_django._litefs.config.parse import parse_settings
from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.errors import LiteFSApiError, MountError
from litefs_django._litefs.install import fusermount
from litefs_django._litefs.peers.litefs_api import LiteFSClient, NodeInfo
from tests.cluster.consul import ConsulAgent
from tests.machine import SESSION_VARIABLE, CleanedUp, free_ports, mount_points, suspend, unmount, wait_until

DATABASE = "db.sqlite3"


def search_path(directory: Path) -> str:
    """Return a PATH with fusermount3. If the machine has none, put the bundled one into `directory`."""
    if shutil.which("fusermount3"):
        return os.environ["PATH"]
    fusermount.install_helper(directory / "bin")
    return f"{directory / 'bin'}:{os.environ['PATH']}"


class LiteFSNode:
    """A LiteFS process with its own paths under `directory`."""

    def __init__(self, litefs: Mapping[str, Any], directory: Path, binary: Path) -> None:
        self.mount = directory / "mount"
        self.data = directory / "data"
        self.run_path = directory / "run"
        self.log = directory / "litefs.log"
        self.litefs = {
            **litefs,
            "MOUNT_PATH": str(self.mount),
            "DATA_PATH": str(self.data),
            "RUN_PATH": str(self.run_path),
        }
        self.settings = parse_settings(self.litefs, {"default": DATABASE})
        self.name = self.settings.cluster.this_name
        self.http_port = self.settings.cluster.this_node.http_port
        self.detector = LiteFSMount(self.mount)
        self._config = directory / "litefs.yml"
        self._binary = binary
        self._process: subprocess.Popen[bytes] | None = None
        self._is_paused = False

    def __repr__(self) -> str:
        return f"<LiteFSNode {self.name}>"

    @property
    def pid(self) -> int | None:
        """LiteFS's process id, None if it does not run."""
        return self._process.pid if self._process is not None and self._process.poll() is None else None

    @property
    def is_answering(self) -> bool:
        """True if LiteFS runs and is not suspended. Access to the mount of a suspended LiteFS hangs."""
        return self.pid is not None and not self._is_paused

    def start(self) -> None:
        """Start LiteFS and wait until it serves the mount. A replica may not be in sync yet."""
        assert self.pid is None, f"{self.name} runs already"
        self.unmount()
        for directory in (self.mount, self.data, self.run_path):
            directory.mkdir(parents=True, exist_ok=True)
        self._write_config()
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [self._binary, "mount", "-config", self._config],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self._environment(),
                # Ctrl-C ends pytest, whose fixtures end the cluster.
                start_new_session=True,
            )
        wait_for(self.is_serving, "LiteFS serves its mount", [self])

    def _write_config(self) -> None:
        ConfigGenerator(self.settings).write(self._config)

    def stop(self, timeout: float = 20.0) -> int:
        """Send SIGTERM, as the supervisor does, and return the exit status. A busy mount is unmounted lazily."""
        assert self._process is not None, f"{self.name} was never started"
        self._process.terminate()
        try:
            status = self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            self.clean_up()
            raise AssertionError(f"LiteFS ignored SIGTERM for {timeout} s.\n{log_tails([self])}") from None
        self.unmount()
        return status

    def kill(self) -> None:
        """Send SIGKILL. The dead mount stays, as after any crash, until `start` removes it."""
        assert self._process is not None, f"{self.name} was never started"
        self._process.kill()
        self._process.wait()
        self._is_paused = False

    def pause(self) -> None:
        """Stop all threads. Access to the mount hangs until `resume` or `kill`."""
        assert self._process is not None
        self._is_paused = True
        suspend(self._process.pid)

    def resume(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)
        self._is_paused = False

    def unmount(self) -> None:
        """Unmount, lazily if the mount is busy. Does nothing without a mount."""
        while str(self.mount) in mount_points():
            unmount(self.mount)

    def clean_up(self) -> None:
        """End LiteFS in any state, and unmount."""
        if self._process is not None:
            self.kill()
        self.unmount()

    def _environment(self) -> dict[str, str]:
        """Return LiteFS's environment, without CONSUL_*, FLY_* and LITEFS_*, which it would read."""
        return {"PATH": search_path(self.run_path), SESSION_VARIABLE: os.environ.get(SESSION_VARIABLE, "")}

    def is_serving(self) -> bool:
        """True if LiteFS answers on the mount. Fails if it has ended."""
        assert self.pid is not None, f"LiteFS of {self.name} has ended.\n{log_tails([self])}"
        return self.detector.device() is not None and (self.mount / ".lag").exists()

    def database(self, name: str = DATABASE) -> Path:
        return self.mount / name

    def position(self, name: str = DATABASE) -> Position | None:
        return self.detector.position(name)

    def _info(self) -> NodeInfo:
        """Ask the API: looking for a missing file on the mount can deadlock LiteFS while its role changes."""
        return LiteFSClient(f"http://127.0.0.1:{self.http_port}", timeout=30).info()

    def is_primary(self) -> bool:
        """True if this node may write. False if it does not answer."""
        with suppress(LiteFSApiError):
            return self.is_answering and self._info().is_primary
        return False

    def follows(self, primary: LiteFSNode) -> bool:
        """True if this node names `primary`, which LiteFS does before it connects, and has been in sync once."""
        with suppress(LiteFSApiError):
            return self._info().primary == primary.name and self.detector.lag() is not None
        return False


class Cluster(CleanedUp):
    """`count` nodes on loopback. The first one is the first primary.

    As a context manager it starts them, and removes everything at the end.
    """

    def __init__(self, count: int, directory: Path, binary: Path, lease: Mapping[str, Any]) -> None:
        names = [f"node{number}" for number in range(1, count + 1)]
        ports = free_ports(count)
        members = {name: {"ADDRESS": "127.0.0.1", "HTTP_PORT": port} for name, port in zip(names, ports, strict=True)}
        self.nodes = [LiteFSNode({**lease, "NODES": members, "NODE": name}, directory / name, binary) for name in names]

    def start(self) -> None:
        """Starts each node that does not run, and waits until one is primary and all others follow it."""
        for node in self.nodes:
            if node.pid is None:
                node.start()
            if node is self.nodes[0]:
                wait_for(lambda: any(each.is_primary() for each in self.nodes), "a node is primary", self.nodes)
        self.wait_settled()

    def clean_up(self) -> None:
        with ExitStack() as stack:
            for node in self.nodes:
                stack.callback(node.clean_up)

    @property
    def answering(self) -> list[LiteFSNode]:
        """The nodes that run and are not suspended."""
        return [node for node in self.nodes if node.is_answering]

    @property
    def primary(self) -> LiteFSNode:
        """The only node that reports to be the primary."""
        (primary,) = (node for node in self.nodes if node.is_primary())
        return primary

    @property
    def replicas(self) -> list[LiteFSNode]:
        primary = self.primary
        return [node for node in self.nodes if node is not primary]

    def wait_settled(self) -> None:
        """Wait until one of the answering nodes is the primary and all others follow it."""

        def settled() -> bool:
            primaries = [node for node in self.answering if node.is_primary()]
            return len(primaries) == 1 and all(
                node is primaries[0] or node.follows(primaries[0]) for node in self.answering
            )

        wait_for(settled, "one node is primary and all others follow it", self.nodes)

    def wait_equal(self, *names: str) -> None:
        """Wait until all answering nodes have the same position in each of these databases."""

        def different() -> dict[str, dict[str, Position | None]]:
            found = {name: {node.name: node.position(name) for node in self.answering} for name in names or (DATABASE,)}
            return {name: at for name, at in found.items() if None in at.values() or len(set(at.values())) > 1}

        wait_for(lambda: not different(), lambda: f"the positions are equal: {different()}", self.nodes)

    @staticmethod
    def request(node: LiteFSNode) -> bool:
        """Ask LiteFS to become the primary. Return False if it refused, with status 500 while it has no primary."""
        try:
            urlopen(Request(f"http://127.0.0.1:{node.http_port}/promote", method="POST"), timeout=5).close()
        except HTTPError as error:
            error.close()
            return False
        return True


class StaticCluster(Cluster):
    """A cluster whose first node is always the primary."""

    def __init__(self, count: int, directory: Path, binary: Path, **litefs: Any) -> None:
        super().__init__(
            count,
            directory,
            binary,
            {
                "LEADER_ELECTION": "static",
                "PRIMARY": "node1",
                "LITEFS_YML": {"lease": {"reconnect-delay": "100ms"}},
                **litefs,
            },
        )


class ConsulCluster(Cluster):
    """A cluster that elects its primary through its own Consul agent."""

    def __init__(self, count: int, directory: Path, binary: Path, consul_binary: Path) -> None:
        self.consul = ConsulAgent(directory / "consul", consul_binary)
        super().__init__(
            count,
            directory,
            binary,
            {
                "LEADER_ELECTION": "consul",
                "CONSUL": {"URL": self.consul.url, "KEY": "litefs"},
                "LITEFS_YML": {"lease": {"reconnect-delay": "100ms", "consul": {"lock-delay": "1ms"}}},
            },
        )

    def start(self) -> None:
        self.consul.start()
        super().start()

    def clean_up(self) -> None:
        with ExitStack() as stack:
            stack.callback(self.consul.clean_up)
            stack.callback(super().clean_up)

    def promote(self, node: LiteFSNode) -> None:
        """Make `node` the primary and wait until all others follow it.

        No commit may be in progress: LiteFS would lose it and exit.
        """
        wait_for(lambda: self.request(node), f"{node.name} accepts POST /promote", self.nodes)
        wait_for(node.is_primary, f"{node.name} is primary", self.nodes)
        self.wait_settled()

    def expire_lease(self) -> None:
        """End the lease immediately, as its TTL would after the primary's death."""
        self.consul.expire("litefs")


def wait_for(condition: Callable[[], bool], what: str | Callable[[], str], nodes: Iterable[LiteFSNode]) -> None:
    """Wait until `condition` is true. A mount that does not answer yet counts as false."""

    def holds() -> bool:
        with suppress(MountError):
            return condition()
        return False

    wait_until(holds, what, context=lambda: log_tails(nodes))


def log_tails(nodes: Iterable[LiteFSNode], lines: int = 20) -> str:
    """Return the end of each node's log."""
    return "\n".join(
        f"--- {node.name} ({'running' if node.pid else 'not running'})\n"
        + "\n".join(node.log.read_text().splitlines()[-lines:] if node.log.exists() else ())
        for node in nodes
    )
