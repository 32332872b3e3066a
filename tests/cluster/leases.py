"""Real LiteFS clusters with one Raft lease process per node."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from litefs_django._litefs.config import generate
from litefs_django._litefs.election.process_config import LeaseProcessConfig
from litefs_django._litefs.peers.certificates import issue
from litefs_django._litefs.peers.litefs_api import LiteFSClient
from litefs_django._litefs.system import unix_socket
from litefs_django._litefs.system.node_file import NodeFileWriter, boottime_ns
from tests.cluster.nodes import Cluster, LiteFSNode, wait_for
from tests.machine import SECRET, free_ports, wait_until

KEY = "litefs"
ROOT = Path(__file__).parents[2]


class LeaseProcess:
    """A node's lease process, and the requests that LiteFS and the supervisor send to it."""

    def __init__(self, description: LeaseProcessConfig, listener: socket.socket, directory: Path) -> None:
        self.description = description
        self._listener = listener
        self.log = directory / "lease.log"
        self._file = directory / "lease.json"
        self._process: subprocess.Popen[bytes] | None = None
        self._run_path = os.open(description.run_path, os.O_RDONLY)
        self.node_file = NodeFileWriter(description.run_path)

    @property
    def address(self) -> str:
        """A path of the socket that is short enough for LiteFS."""
        return f"/proc/{os.getpid()}/fd/{self._run_path}/lease"

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def start(self) -> None:
        """Start the process and wait until its API answers."""
        self.description.write(self._file)
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "litefs_django._litefs.election", self._file],
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                pass_fds=[self._listener.fileno()],
            )
        wait_until(self._is_answering, "the lease process answers", context=self.log.read_text)

    def _is_answering(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self.log.read_text()
        try:
            return self.call("GET", "/litefs_django/status")[0] == 200
        except TimeoutError:
            return False

    def call(self, method: str, path: str, body: bytes = b"") -> tuple[int, str]:
        """Return the status and text of a response."""
        with closing(HTTPConnection("lease")) as connection:
            connection.sock = unix_socket.connect(self.description.run_path / "lease", 5.0)
            connection.request(method, path, body or None)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()

    def status(self) -> dict[str, Any]:
        answer: dict[str, Any] = json.loads(self.call("GET", "/litefs_django/status")[1])
        return answer

    def left(self) -> tuple[int, str]:
        """Report that LiteFS has stopped, as the supervisor does."""
        return self.call("PUT", f"/litefs_django/left?until={boottime_ns() + 5_000_000_000}")

    def send(self, number: int) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    def stop(self) -> int:
        """Send SIGTERM and return the exit status."""
        assert self._process is not None
        self._process.terminate()
        return self._process.wait(10)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def close(self) -> None:
        self.kill()
        self._listener.close()
        os.close(self._run_path)


class LeasedNode(LiteFSNode):
    """A node whose LiteFS has a shorter TTL than Consul allows."""

    def __init__(self, litefs: dict[str, Any], directory: Path, binary: Path, lease: LeaseProcess) -> None:
        consul = {"URL": "http://lease", "KEY": KEY}
        super().__init__({"LEADER_ELECTION": "consul", "CONSUL": consul, **litefs}, directory, binary)
        self._lease = lease

    def _write_config(self) -> None:
        content = generate.ConfigGenerator(self.settings).config
        content["lease"]["consul"] |= {
            "url": generate.LEASE_URL,
            "ttl": generate.format_duration(self._lease.description.ttl),
        }
        self._config.write_text(generate.render(content))

    def _environment(self) -> dict[str, str]:
        return {**super()._environment(), "CONSUL_HTTP_ADDR": f"unix://{self._lease.address}"}


class LeaseCluster(Cluster):
    """`count` nodes of LiteFS, each with a lease process."""

    def __init__(self, count: int, directory: Path, binary: Path, ttl: float) -> None:
        names = [f"node{number}" for number in range(1, count + 1)]
        http = dict(zip(names, free_ports(count), strict=True))
        members = {name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(count), strict=True)}
        self.leases: dict[str, LeaseProcess] = {}
        self.nodes = []
        for name in names:
            run_path = directory / name / "run"
            run_path.mkdir(parents=True)
            listener = unix_socket.listen(run_path / "lease")
            description = LeaseProcessConfig(
                name=name,
                nodes=members,
                urls={other: f"https://{address}" for other, address in members.items()}
                | {name: f"http://127.0.0.1:{http[name]}"},
                identity=issue(name, (SECRET,)),
                ttl=ttl,
                directory=directory / name / "raft",
                data_path=directory / name / "data",
                is_bootstrap=False,
                listener=listener.fileno(),
                run_path=run_path,
                key=KEY,
                litefs_url=f"http://127.0.0.1:{http[name]}",
            )
            lease = self.leases[name] = LeaseProcess(description, listener, directory / name)
            nodes = {other: {"ADDRESS": "127.0.0.1", "HTTP_PORT": http[other]} for other in names}
            self.nodes.append(LeasedNode({"NODES": nodes, "NODE": name}, directory / name, binary, lease))

    def start(self) -> None:
        for lease in self.leases.values():
            lease.start()
        super().start()

    def clean_up(self) -> None:
        with ExitStack() as stack:
            for lease in self.leases.values():
                stack.callback(lease.close)
            stack.callback(super().clean_up)

    def lease(self, node: LiteFSNode) -> LeaseProcess:
        return self.leases[node.name]

    def lose(self, node: LiteFSNode) -> None:
        """Kill a node's LiteFS and report it to the lease process."""
        node.kill()
        assert self.lease(node).left()[0] == 200

    def hand_off(self, to: LiteFSNode) -> None:
        """Make the primary's LiteFS transfer its lease to that node."""
        primary = self.primary
        node_id = LiteFSClient(f"http://127.0.0.1:{to.http_port}").info().node_id
        LiteFSClient(f"http://127.0.0.1:{primary.http_port}").hand_off(node_id)
        wait_for(to.is_primary, f"{to.name} is primary", self.nodes)

    def wait_primary(self, nodes: list[LiteFSNode]) -> LiteFSNode:
        """Wait until one of the nodes is the primary, and return it."""
        (primary,) = wait_until(
            lambda: [node for node in nodes if node.is_primary()],
            f"one of {nodes} is primary",
            context=self.logs,
        )
        return primary

    def logs(self) -> str:
        texts = [(node.name, node.log, self.lease(node).log) for node in self.nodes]
        return "\n".join(
            f"--- {name}: {path.name}\n" + "\n".join(path.read_text().splitlines()[-25:])
            for name, *paths in texts
            for path in paths
            if path.exists()
        )


@contextmanager
def stopped(process: LeaseProcess) -> Iterator[None]:
    """Suspend a lease process during the block."""
    process.send(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send(signal.SIGCONT)
