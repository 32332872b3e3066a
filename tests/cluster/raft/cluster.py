"""A cluster of Raft nodes on a simulated network, with a client on each host that writes continuously."""

from __future__ import annotations

import json
import math
import random
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import psutil

from litefs_django._litefs.errors import MountError
from tests.cluster.raft.history import judge, longest_pause
from tests.cluster.raft.network import Network
from tests.cluster.raft.writers import PAUSE, PORT, TIMEOUT, Outcome, Write, Writer, now
from tests.cluster.run.applications import web_server
from tests.cluster.run.nodes import DATABASE, SupervisedNode, raft_nodes
from tests.machine import CleanedUp, wait_until

PARTS = ("litefs", "lease", "supervisor", "all")
THREADS = 4  # of each application server

_QUERY = """
import json, sqlite3, sys
connection = sqlite3.connect(f"file:{sys.argv[1]}?mode=ro", uri=True)
print(json.dumps(connection.execute(sys.argv[2]).fetchall()))
"""


def query(node: SupervisedNode, sql: str, database: str = DATABASE) -> list[list[Any]]:
    """Query a database of the node. Raises CalledProcessError if it cannot be read.

    This uses a process, because reading from a mount whose LiteFS ends can raise SIGBUS.
    """
    command = [sys.executable, "-c", _QUERY, str(node.mount / database), sql]
    done = subprocess.run(command, capture_output=True, check=True)
    rows: list[list[Any]] = json.loads(done.stdout)
    return rows


def tags(node: SupervisedNode, database: str = DATABASE) -> list[str]:
    """Return the names of all tags on this node in commit order."""
    return [name for (name,) in query(node, "SELECT name FROM cluster_tag ORDER BY id", database)]


class RaftCluster(CleanedUp):
    """`count` nodes, whose application runs under gunicorn, or with `asgi` under uvicorn.

    `ttl` is LEASE_TTL in seconds, `litefs` are other settings. `regions` has a letter for each node (Network.spread).
    `start` returns once writes succeed through each node.
    """

    pause = PAUSE  # of the writers

    def __init__(
        self,
        count: int,
        directory: Path,
        binary: Path,
        *,
        ttl: float = 3.0,
        asgi: bool = False,
        regions: str = "",
        **litefs: Any,
    ) -> None:
        self.ttl = ttl
        self.regions = regions
        self.network = Network(count)
        self.asgi = asgi
        self.nodes = raft_nodes(count, directory, binary, **{"LEASE_TTL": ttl, "FORWARDING_TIMEOUT": 5, **litefs})
        self.writers: dict[str, Writer] = {}
        self.writes: list[Write] = []  # of writers that have been stopped
        self.lost: list[Write] = []  # acknowledged, and missing at the end
        self.failures: list[tuple[float, float]] = []  # start and end of each
        self._failing_since = math.inf
        self._writers = 0
        self.starting = self.nodes
        for host, node in enumerate(self.nodes, 1):
            address = self.network.address(host)
            member = node.litefs["NODES"][node.name]
            member |= {"ADDRESS": address, "URL": f"http://{address}:{PORT}"}
            member |= {"HTTP_PORT": 20202, "RELAY_PORT": 20204}
            node.environment["DJANGO_SETTINGS_MODULE"] = "tests.cluster.raft.project"

    def use_members(self, nodes: Sequence[SupervisedNode]) -> None:
        """Set NODES of these nodes to exactly these nodes."""
        members = {node.name: self.nodes[0].litefs["NODES"][node.name] for node in nodes}
        for node in nodes:
            node.litefs["NODES"] = members

    def host(self, node: SupervisedNode) -> int:
        return self.nodes.index(node) + 1

    def connect(self, name: str) -> HTTPConnection:
        """Move this thread to the node's host, and return a connection to its application."""
        host = self.host(self.node(name))
        self.network.enter(host)
        return HTTPConnection(self.network.address(host), PORT, timeout=TIMEOUT)

    def start(self) -> None:
        self.network.start()
        if self.regions:
            self.network.spread(self.regions)
        for host, node in enumerate(self.nodes, 1):
            node.prefix = self.network.prefix(host)
        self.start_nodes(self.starting)
        wait_until(self._is_migrated, "the tables are created", context=self.output)
        began = now()
        for node in self.starting:
            self.start_writer(node)
        self.wait_for_writes(self.starting, began)

    def _is_migrated(self) -> bool:
        """Create the tables. Returns False if there is no primary, or if it changes meanwhile."""
        primary = self.mounted_primary()
        return primary is not None and not primary.run_command("migrate", "--run-syncdb", "-v0").returncode

    def start_nodes(self, nodes: Iterable[SupervisedNode]) -> None:
        for node in nodes:
            node.directory.parent.mkdir(parents=True, exist_ok=True)
            node.start(application=self.application(node))

    def application(self, node: SupervisedNode) -> list[str]:
        address = f"{self.network.address(self.host(node))}:{PORT}"
        return web_server("uvicorn" if self.asgi else "gunicorn", address, threads=THREADS)

    def start_writer(self, node: SupervisedNode) -> None:
        host = self.host(node)
        self._writers += 1
        self.writers[node.name] = Writer(
            node.name, self._writers, self.network.address(host), lambda: self.network.enter(host), pause=self.pause
        )

    def clean_up(self) -> None:
        with ExitStack() as stack:
            stack.callback(self.network.clean_up)
            for node in self.nodes:
                stack.callback(node.clean_up)
            for writer in self.writers.values():
                writer.tell_stop()

    def mounted_primary(self) -> SupervisedNode | None:
        """Return the node whose mount is writable. Blocks if a node's LiteFS is stopped."""
        return next((node for node in self.nodes if node.is_primary()), None)

    @property
    def primary(self) -> SupervisedNode:
        """The node that acknowledged the last write."""
        last = max(self.acknowledged(), key=lambda write: write.ended)
        return self.node(last.by)

    @property
    def replicas(self) -> list[SupervisedNode]:
        primary = self.primary
        return [node for node in self.nodes if node is not primary]

    def node(self, name: str) -> SupervisedNode:
        return next(node for node in self.nodes if node.name == name)

    def all_writes(self) -> list[Write]:
        return [*self.writes, *(write for writer in self.writers.values() for write in list(writer.writes))]

    def acknowledged(self) -> list[Write]:
        return [write for write in self.all_writes() if write.outcome is Outcome.ACKNOWLEDGED]

    def wait_for_writes(self, through: Sequence[SupervisedNode], since: float, timeout: float = 100.0) -> None:
        """Wait until a write through each of these nodes, begun after `since`, is acknowledged."""
        for node in through:
            wait_until(
                lambda node=node: any(  # type: ignore[misc]
                    write.asked == node.name and write.began > since for write in self.acknowledged()
                ),
                lambda node=node: f"a write through {node.name} is acknowledged",  # type: ignore[misc]
                timeout=timeout,
                context=self.output,
            )

    def fails_now(self) -> float:
        """Record the start of a failure, and return the time. Call this right before causing it."""
        failed = now()
        self._failing_since = min(self._failing_since, failed)
        return failed

    def is_repaired(self) -> None:
        """Record the end of a failure: wait until writes through each node succeed and reach all nodes."""
        since = now()
        self.wait_for_writes(self.nodes, since)
        wait_until(lambda: self._have_arrived(since), "writes arrive on all nodes", context=self.output)
        if self._failing_since < since:
            self.failures.append((self._failing_since, now()))
        self._failing_since = math.inf

    def _have_arrived(self, since: float) -> bool:
        """Return True if a write through each node is on all nodes."""
        try:
            rows = [set(tags(node)) for node in self.nodes]
        except subprocess.CalledProcessError:
            return False
        recent = (write for write in self.acknowledged() if write.began > since)
        return {write.asked for write in recent if all(write.name in row for row in rows)} == self.writers.keys()

    def processes(self, node: SupervisedNode, part: str) -> list[psutil.Process]:
        """Return the node's processes of one of PARTS, of the "application", or of its "worker"."""
        if part == "supervisor":
            return [psutil.Process(node.pid)]
        if part == "lease":
            return node.lease_processes()
        if part in ("application", "worker"):
            server = node.application_process()
            workers = server.children(recursive=True)
            return workers if part == "worker" else [server, *workers]
        found = node.children()
        if part == "litefs":
            return [process for process in found if node._is_litefs(process)]
        return [psutil.Process(node.pid), *found]

    def signal(self, node: SupervisedNode, part: str, number: int) -> None:
        processes = self.processes(node, part)
        assert processes, f"{node.name} has no {part}\n{node.output()}"
        random.shuffle(processes)
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def kill(self, node: SupervisedNode, part: str) -> None:
        node.children()  # remembers them, so that `end` finds the remaining ones
        self.signal(node, part, signal.SIGKILL)

    @contextmanager
    def stopped(self, node: SupervisedNode, part: str) -> Iterator[None]:
        """Send SIGSTOP, and SIGCONT at the end."""
        processes = self.processes(node, part)
        for process in random.sample(processes, len(processes)):
            process.suspend()
        yield
        for process in random.sample(processes, len(processes)):
            with suppress(psutil.NoSuchProcess):
                process.resume()

    def end(self, *nodes: SupervisedNode) -> None:
        """Wait for the supervisors to end, and kill their remaining processes, as an init system does."""
        for node in nodes:
            node.wait()
            _, alive = psutil.wait_procs(node._seen, timeout=5)
            for process in alive:
                process.kill()
            psutil.wait_procs(alive)

    def restart(self, *nodes: SupervisedNode) -> None:
        """Start nodes again whose supervisors have ended, or are about to."""
        self.end(*nodes)
        self.start_nodes(nodes)

    def finish(self, *, may_lose: bool = False) -> str:
        """Wait until all nodes work and are equal, and check all writes. Returns a summary.

        With `may_lose` the failures may have lost unreplicated writes, as they can without SYNCHRONOUS_MODE.
        """
        self.is_repaired()
        for writer in self.writers.values():
            writer.tell_stop()
        for writer in self.writers.values():
            writer.stop()
            self.writes += writer.writes
        self.writers.clear()
        wait_until(self.are_equal, "all nodes are equal", context=self.output)
        rows = {node.name: tags(node) for node in self.nodes}
        first, *others = rows.values()
        assert all(other == first for other in others), {name: len(found) for name, found in rows.items()}
        writes = self.all_writes()
        verdict = judge(writes, first, self.failures if may_lose else [])
        self.lost = verdict.lost
        counts = ", ".join(
            f"{sum(write.outcome is outcome for write in writes)} {outcome.value}" for outcome in Outcome
        )
        summary = f"{counts}, {len(verdict.lost)} lost"
        if self.failures:
            summary += f", {longest_pause(writes):.2f} s without a write"
        if verdict.lost:
            ages = [self._since_failure(write) for write in verdict.lost]
            summary += f"; lost writes ended {min(ages):.3f} to {max(ages):.3f} s after the failure"
        assert not verdict.wrong, "\n".join([summary, *verdict.wrong[:20], self.output()])
        return summary

    def _since_failure(self, write: Write) -> float:
        """Return the seconds from the closest failure before this lost write until it was acknowledged."""
        return min(
            (write.ended - began for began, ended in self.failures if write.began < ended), key=abs, default=math.nan
        )

    def are_equal(self) -> bool:
        """Return True if all nodes are up and at the same position."""
        try:
            found = {node.detector.position(DATABASE) for node in self.nodes if node.is_up()}
        except MountError:
            return False
        return len(found) == 1 and None not in found and all(node.is_up() for node in self.nodes)

    def output(self) -> str:
        tails = (f"--- {node.name}\n" + "\n".join(node.lines[-60:]) for node in self.nodes)
        last = [str(write) for writer in self.writers.values() for write in writer.writes[-3:]]
        return "\n".join([*tails, *last])
