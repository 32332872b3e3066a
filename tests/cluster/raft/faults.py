"""All kinds of faults for the random fault test."""

from __future__ import annotations

import math
import random
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.cluster.raft.clock import Clocks
from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.writers import now
from tests.cluster.run.nodes import SupervisedNode
from tests.disks import frozen
from tests.machine import fill_disk

SLOW = "network: slow and lossy"
HANGING_DISK = "disk: hangs"
RESTART = "restart: all nodes, one of which was away"
KINDS = (
    *(f"kill: {part}" for part in ("litefs", "lease", "supervisor", "application", "worker", "all")),
    *(f"pause: {part}" for part in ("litefs", "lease", "supervisor", "application", "all", "machine")),
    "network: one node cut off",
    "network: all nodes cut off",
    "network: two nodes cut off from each other",
    "network: one node sends nothing",
    "network: one node receives nothing",
    SLOW,
    "writer: killed in its commit",
    "writer: killed at any time",
    "disk: full",
    HANGING_DISK,
    "clock: moved",
    RESTART,
)
# Faults that end the node: it has to be started again. RESTART ends all nodes.
ENDING = ("kill: supervisor", "kill: application", "kill: all")
NOTICED = 9.0  # seconds until a node has given up a disk that hangs
JUMPS = (-3600, -20, -5, 5, 20, 3600)  # seconds


class Faults:
    """Causes faults on a cluster. Each node has a clock in `clocks`, and a disk of its own for DATA_PATH."""

    def __init__(self, cluster: RaftCluster, clocks: Clocks, chance: random.Random) -> None:
        self.acknowledged: list[str] = []  # tags of the writers that were killed
        self._cluster = cluster
        self._clocks = clocks
        self._chance = chance

    def begin(self, kind: str, node: SupervisedNode, repairs: ExitStack) -> None:
        """Cause a fault of one of KINDS. Its end is pushed to `repairs`."""
        sort, _, detail = kind.partition(": ")
        begin: Callable[[str, SupervisedNode, ExitStack], None] = getattr(self, f"_{sort}")
        begin(detail, node, repairs)

    def _kill(self, part: str, node: SupervisedNode, repairs: ExitStack) -> None:
        self._cluster.kill(node, part)

    def _pause(self, part: str, node: SupervisedNode, repairs: ExitStack) -> None:
        if part == "machine":
            repairs.enter_context(self._paused_machine(node))
        else:
            repairs.enter_context(self._cluster.stopped(node, part))

    @contextmanager
    def _paused_machine(self, node: SupervisedNode) -> Iterator[None]:
        """Pause the node with its clocks, as the host of a virtual machine does."""
        began = now()
        with self._cluster.stopped(node, "all"):
            yield
            seconds = math.ceil(now() - began)
            time.sleep(began + seconds - now())
            self._clocks.move(node, -seconds, boottime=-seconds)
        time.sleep(0.8)
        self._clocks.move(node, 0)

    def _network(self, detail: str, node: SupervisedNode, repairs: ExitStack) -> None:
        network = self._cluster.network
        this, hosts = [self._cluster.host(node)], list(network.hosts)
        pair = [*this, self._chance.choice([host for host in hosts if host not in this])]
        delay, loss = self._chance.choice([(0.1, 0.0), (0.0, 0.2), (0.1, 0.2)])
        repairs.callback(network.heal)
        if detail == "slow and lossy":
            network.fail(delay=delay, loss=loss)
            return
        cut = {
            "one node cut off": [*network.directions(this, hosts), *network.directions(hosts, this)],
            "all nodes cut off": network.directions(hosts, hosts),
            "two nodes cut off from each other": network.directions(pair, pair),
            "one node sends nothing": network.directions(this, hosts),
            "one node receives nothing": network.directions(hosts, this),
        }
        network.fail(cut=cut[detail])

    def _restart(self, detail: str, node: SupervisedNode, repairs: ExitStack) -> None:
        """One node has no power while the others write, then none has."""
        self._cluster.kill(node, "all")
        for other in self._cluster.nodes:
            if other is not node:
                repairs.callback(self._cluster.kill, other, "all")

    def _disk(self, name: str, node: SupervisedNode, repairs: ExitStack) -> None:
        if name == "full":
            repairs.callback(_fill(node.data).unlink)
        else:
            repairs.enter_context(frozen(node.data))
            time.sleep(self._chance.choice([0, NOTICED]))

    def _writer(self, detail: str, node: SupervisedNode, repairs: ExitStack) -> None:
        """One process after the other writes, and is killed."""
        stop, chance = threading.Event(), random.Random(self._chance.random())

        def run() -> None:
            while not stop.is_set():
                self._kill_writer(node, chance, stop, is_in_commit=detail == "killed in its commit")

        pool = repairs.enter_context(ThreadPoolExecutor(1))
        repairs.callback(pool.submit(run).result)
        repairs.callback(stop.set)

    def _kill_writer(
        self, node: SupervisedNode, chance: random.Random, stop: threading.Event, *, is_in_commit: bool
    ) -> None:
        name, commits = f"killed{chance.getrandbits(48):x}", chance.randrange(10) if is_in_commit else -1
        command = [sys.executable, "-m", "tests.cluster.killed_writer", name, str(commits)]
        with node.popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
            assert process.stdout is not None
            while not stop.is_set() and not select.select([process.stdout], [], [], 0.1)[0]:
                pass  # until its first commit; a replica refuses it
            with suppress(subprocess.TimeoutExpired):
                process.wait(1.0 if is_in_commit else chance.uniform(0, 0.1))
            process.send_signal(chance.choice([signal.SIGKILL, signal.SIGTERM]))
            self.acknowledged += process.stdout.read().split()

    def _clock(self, name: str, node: SupervisedNode, repairs: ExitStack) -> None:
        repairs.callback(self._clocks.move, node, 0)
        self._clocks.move(node, self._chance.choice(JUMPS))


def _fill(directory: Path) -> Path:
    """Fill a disk that is in use. Returns the file to delete afterwards."""
    filler = fill_disk(directory, left=1 << 20)
    with filler.open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(1 << 12))
    return filler


def may_lose(kind: str, *, is_primary: bool) -> bool:
    """Return True if the fault may lose acknowledged writes that no replica has yet."""
    sort, _, detail = kind.partition(": ")
    if sort in ("network", "restart"):
        return True
    return is_primary and sort not in ("clock", "writer") and detail not in ("application", "worker")
