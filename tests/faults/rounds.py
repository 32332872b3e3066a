"""One round of the soak test or of the table: faults under traffic, their repair, and all checks."""

import math
import random
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from tests.faults.registers import Registers, find_not_linearizable, to_lines
from tests.support.cluster import Cluster
from tests.support.history import REPLICATION, Disturbance, find_stuck
from tests.support.node import Node
from tests.support.traffic import Traffic
from tests.support.visitor import Outcome, Visit, now

# The options of a cluster for all faults.
HOSTS: dict[str, Any] = {"network": True, "clocks": True, "disks": 128}
THREADS = 8  # of a server, at most
TRANSACTIONS = ("autocommit", "atomic", "read-first", "savepoints")  # of project/visits.py
# Seconds.
LEASE_TTL = 3.0  # the longest lease by default
RENEWAL_INTERVAL = 0.25  # by default
SETTLING = 5.0  # within which a repaired cluster must work again
PAUSE = 1.5  # at most between two requests of a visitor
HOLD = (0.5, 4.0)  # for which a transaction stays open


def at_once[T](calls: Sequence[Callable[[], T]]) -> list[T]:
    with ThreadPoolExecutor(len(calls)) as pool:
        return [future.result() for future in [pool.submit(call) for call in calls]]


def empty_disk(node: Node) -> None:
    node.clean_up()
    for path in node.data.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


class Round(Traffic):
    """Cause the faults in the block of `playing`. Afterwards, `problems` has the findings."""

    def __init__(self, cluster: Cluster, fault: str, chance: random.Random) -> None:
        super().__init__(cluster.data_nodes)
        self.cluster, self.fault, self.chance = cluster, fault, chance
        self.service = cluster.directory / f"calls-of-{self.name}"
        # The faults change these.
        self.repairs = ExitStack()
        self.ended: list[Node] = []  # they start again after the repairs
        self.lost_machines: list[Node] = []  # of those, the ones that start only when all others work
        self.needs_ended = False  # True if the other nodes may not work until then
        self.noticed = 0.0  # seconds until the cluster reacts to the fault
        self.may_lose = False
        self.other_tags: list[str] = []  # acknowledged to other processes than the servers
        # The results.
        self.problems: list[str] = []
        self.settling: list[float] = []  # seconds until each node worked again
        self.starts: list[float] = []  # seconds until the server of each restarted node accepted connections
        self.history = ""  # of the registers
        self._next_hold = 0.0
        self._open_requests: Counter[Node] = Counter()
        self._lock = threading.Lock()

    @contextmanager
    def playing(self, *, visitors: int, clients: int, pause: float, quiet: float, open_for: float) -> Iterator[None]:
        """`clients` and `pause` are those of Registers. Traffic lasts for `quiet` seconds before and after the faults.

        In the first `open_for` seconds, one visitor at a time keeps a transaction open.
        """
        self.primary = self.cluster.wait_settled()
        self.wait_working(self.primary)
        self.standbys, earlier = self.primary.standby_names(), self.primary.tags()
        self.calm_after = now() + open_for
        try:
            for number in range(visitors):
                self.in_thread(partial(self._browse, random.Random(f"{self.name}-{number}")))
            registers = Registers(self, clients, pause)
            time.sleep(quiet)
            self.began = now()
            with self.repairs:
                yield
            self.healed = now()
            self._recover()
            time.sleep(quiet)
        finally:
            self.clean_up()
        self.history = to_lines(registers.operations)
        self._judge(earlier)

    # The visitors

    def note(self, visit: Visit) -> Visit:
        self.visits.append(visit)
        return visit

    def _browse(self, chance: random.Random) -> None:
        """Write and read through changing nodes."""
        visitor = self.new_visitor()
        while not self.stopping.is_set():
            kind, method, hold = chance.choice(TRANSACTIONS), chance.choice(["POST", "POST", "GET"]), self._hold(chance)
            # On the primary itself, so that the transaction continues when the network fails.
            primary = next(
                (node for node in self.cluster.data_nodes if hold and node.node_file.has_valid_lease()), None
            )
            write = self._send(partial(visitor.write, kind=kind, hold=hold, method=method), chance, primary)
            if write.outcome is Outcome.UNKNOWN:
                visitor = self.new_visitor()  # it may still be applied, after a later write of this visitor
            for _ in range(chance.choice([1, 1, 2])):
                self._send(visitor.read, chance)

    def _send(self, request: Callable[[Node], Visit], chance: random.Random, node: Node | None = None) -> Visit:
        """Choose a node with the fewest open requests, as a load balancer does. Pause after the response."""
        with self._lock:
            node = node or min(self.cluster.data_nodes, key=lambda each: (self._open_requests[each], chance.random()))
            self._open_requests[node] += 1
        visit = self.note(request(node))
        with self._lock:
            self._open_requests[node] -= 1
        self.stopping.wait(chance.uniform(0.0, PAUSE))
        return visit

    def _hold(self, chance: random.Random) -> float:
        """Return the seconds for which the next transaction stays open."""
        with self._lock:
            seconds = min(chance.uniform(*HOLD), self.calm_after - now())
            if now() < self._next_hold or seconds < HOLD[0]:
                return 0.0
            self._next_hold = now() + 1.5 * seconds
            return seconds

    # The recovery

    def wait_working(self, node: Node) -> float:
        """Write and read through this node until both succeed. Return the time."""

        def works() -> bool:
            visitor = self.new_visitor()
            return all(self.note(step(node)).outcome is Outcome.ACKNOWLEDGED for step in (visitor.write, visitor.read))

        self.cluster.wait_for(works, f"a write and a read through {node.name} succeed", timeout=60)
        return now()

    def _restart(self, node: Node) -> float:
        """Return the time at which its server accepts connections."""

        def accepts() -> bool:
            with suppress(OSError):
                node.connect(timeout=1).close()
                return True
            return False

        node.wait()
        node.kill_remaining()
        started = now()
        node.start()
        node.wait_for(accepts, f"{node.name} accepts connections", timeout=60)
        self.starts.append(now() - started)
        return now()

    def _recover(self) -> None:
        def recover(node: Node) -> tuple[float, float]:
            return self._restart(node) if node in self.ended else self.healed, self.wait_working(node)

        for witness in (node for node in self.ended if node.is_witness):
            witness.wait()
            witness.kill_remaining()
            witness.start()
        times = at_once([partial(recover, node) for node in self.cluster.data_nodes if node not in self.lost_machines])
        latest = max(since for since, _ in times) if self.needs_ended else -math.inf
        self.settling = [max(0.0, worked - max(since, latest)) for since, worked in times]
        for node in self.lost_machines:
            empty_disk(node)
            recover(node)
        settled, after = now(), LEASE_TTL + REPLICATION
        print(f"   from {self.began:.2f} to {self.healed:.2f}, settled at {settled:.2f}", flush=True)
        failing = self.began, min(self.began + self.noticed, self.healed) + after
        losses = [failing, (self.healed, self.healed + after)] if self.may_lose else []
        self.disturbance = Disturbance(self.began, settled, losses, moments=[failing, (self.healed, settled)])

    # The checks

    def _judge(self, earlier: list[str]) -> None:
        self.calm_after = math.inf
        visitor = self.new_visitor()  # who must see each write at once
        for node in self.cluster.data_nodes:
            self.visits += [visitor.write(self.cluster.others(node)[0]), visitor.read(node)]
        self.problems += [*self._ask_threads(), *self.findings(self.cluster)]
        rows = self.primary.tags()
        if rows[: len(earlier)] != earlier:
            self.problems.append("rows of earlier rounds have changed")
        lost = [*find_not_linearizable(self.history), *(f"lost: {tag}" for tag in set(self.other_tags) - set(rows))]
        if self.primary.litefs.get("SYNCHRONOUS_MODE", True):
            self.problems += lost
        elif lost:
            print("   lost writes:", *lost, sep="\n")

    def _ask_threads(self) -> list[str]:
        """Send many requests at once, until each living thread that has run a view answers with 200."""
        # Under ASGI, Django answers with a 500 in threads that run no views.
        views = [visit for visit in self.visits if visit.status != 500 or self.primary.server != "uvicorn"]
        if self.primary.litefs.get("READS") == []:  # no request reaches the views of a replica
            views = [visit for visit in views if visit.by == self.cluster.primary.name]
        threads = {visit.thread: visit.by for visit in views if visit.thread}
        nodes, first, began = self.cluster.data_nodes * THREADS, len(self.visits), now()
        while True:
            # Longer with each attempt, until the server needs all of its threads at once.
            hold = 0.02 * (1 + now() - began)
            self.visits += at_once([partial(self.new_visitor().read, node, hold=5 * hold) for node in nodes])
            self.visits += at_once([partial(self.new_visitor().write, node, hold=hold) for node in nodes[:THREADS]])
            alive = {id: node for id, node in threads.items() if Path("/proc", id.replace("/", "/task/")).exists()}
            stuck = find_stuck(alive, self.visits[first:])
            if not stuck or now() > began + 15:
                return stuck
