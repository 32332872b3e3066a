"""The databases of a cluster that have a ledger, their clients, and the record of all calls."""

import itertools
import random
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from tests.faults.soaking.clients import Announce, Server, Worker
from tests.faults.soaking.judges import Call
from tests.faults.soaking.migrations import create_app
from tests.support.cluster import Cluster
from tests.support.node import DATABASE, Node
from tests.support.project.ledger import SMALL_TABLES, TABLES, Version
from tests.support.visitor import now

SHOP = "shop.sqlite3"
ARCHIVE = "archive.sqlite3"  # visitors only read it
TENANTS = (SHOP, ARCHIVE)
SIZES = {DATABASE: 0, SHOP: 0, ARCHIVE: 16_000_000}  # bytes of a new ledger; the largest fits into no socket's buffer


class Ledgers:
    """Each node has a busy worker, one that is idle for most of a round, and a short-lived one for each command."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.calls: list[Call] = []
        self.open: set[str] = set()  # the databases that visitors use
        self.without_power: set[Node] = set()
        self.editions = itertools.count(1)
        self._names = itertools.count(1)
        self._users: Counter[str] = Counter()
        self._changed = threading.Condition()
        self._workers: list[Worker] = []
        self.servers = {node: Server(node) for node in cluster.data_nodes}
        self.busy = {node: self._add_worker(node, "busy worker") for node in cluster.data_nodes}
        self.idle = {node: self._add_worker(node, "idle worker") for node in cluster.data_nodes}
        create_app(cluster.directory)

    def _add_worker(self, node: Node, kind: str) -> Worker:
        worker = Worker(node, kind)
        self._workers.append(worker)
        return worker

    def clients(self, node: Node) -> list[Server | Worker]:
        return [self.servers[node], self.busy[node], self.idle[node]]

    def kill_workers(self, node: Node) -> None:
        for worker in self._workers:
            if worker.node is node:
                worker.kill()

    def close(self) -> None:
        for worker in self._workers:
            worker.close()

    def call(
        self, client: Server | Worker, task: str, database: str, announce: Announce = None, **arguments: Any
    ) -> Call:
        """Run a task of tasks.py, and record the result."""
        began = now()
        if task in ("transfer", "attach", "migrate"):
            arguments["name"] = f"transfer{next(self._names)}"
        result: dict[str, Any] = {"error": "no power"}
        if client.node not in self.without_power:
            result = client.run(task, {"database": database, **arguments}, announce)
        if "version" in result:
            result["version"] = Version(*result["version"])
        call = Call(client.name, task, database, began, now(), arguments.get("name", ""), **result)
        self.calls.append(call)
        return call

    def command(self, node: Node, task: str, database: str, announce: Announce = None, **arguments: Any) -> Call:
        """Run a task in a new process."""
        worker = self._add_worker(node, "command")
        try:
            return self.call(worker, task, database, announce, **arguments)
        finally:
            worker.close()

    def create(self, node: Node, database: str, announce: Announce = None) -> Call:
        call = self.command(node, "create", database, announce, edition=next(self.editions), size=SIZES[database])
        if not call.error:
            self.open.add(database)
        return call

    def delete(self, node: Node, database: str, announce: Announce = None) -> Call:
        """Wait for the visitors first, whose queries would create the file again. Their connections stay open."""
        with self._changed:
            self.open.discard(database)
            self._changed.wait_for(lambda: not self._users[database])
        return self.call(self.busy[node], "delete", database, announce)

    @contextmanager
    def crowded(self, node: Node, database: str) -> Iterator[None]:
        """Let short reads of two processes overlap during the block."""
        done = threading.Event()

        def read(client: Server | Worker) -> None:
            while not done.wait(random.uniform(0, 0.03)):
                self.call(client, "read", database, hold=random.uniform(0, 0.03))

        with ThreadPoolExecutor() as pool:
            readers = [pool.submit(read, client) for client in (self.servers[node], self.busy[node])]
            try:
                yield
            finally:
                done.set()
        for reader in readers:
            reader.result()

    def visit(self, client: Server | Worker, chance: random.Random) -> None:
        """Use a random database once."""
        with self._changed:
            database = chance.choice(sorted(self.open))
            self._users[database] += 1
        try:
            self._use(client, database, chance)
        finally:
            with self._changed:
                self._users[database] -= 1
                self._changed.notify_all()

    def _use(self, client: Server | Worker, database: str, chance: random.Random) -> None:
        can_write = isinstance(client, Server) or client.node.node_file.has_valid_lease()
        if can_write and database != ARCHIVE and chance.random() < 0.2:
            self.call(client, "transfer", database)
        elif chance.random() < 0.01:
            self.call(client, "read", database, tables=TABLES)
        else:
            # A connection that has cached only some of the tables can mix two states.
            tables = chance.sample(SMALL_TABLES, chance.randint(1, len(SMALL_TABLES)))
            self.call(client, "read", database, tables=tables, hold=chance.choice([0, 0, 0.01, 0.05]))
