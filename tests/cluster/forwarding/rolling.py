"""A cluster behind HAProxy whose nodes restart, change their release, come and go while clients write and read."""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path

from litefs_django._litefs.peers.applications import health_check
from tests.cluster.forwarding.proxy import Proxy, address_of
from tests.cluster.raft.cluster import query, tags
from tests.cluster.raft.consistency import Disturbance, find_wrong
from tests.cluster.raft.report import Round, table
from tests.cluster.raft.visitors import Browser, Visit
from tests.cluster.raft.writers import TIMEOUT, Outcome, now
from tests.cluster.run.applications import web_server
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.machine import CleanedUp, free_ports, wait_until

CLIENTS = 2
DRAIN_TIME = 3  # seconds, as in the documentation
PAUSE = 0.05  # seconds between two requests of a client
# A planned change excuses nothing.
NO_DISTURBANCE = Disturbance(began=math.inf, settled=math.inf, losses=[], moments=[])


class Clients:
    """Each client writes and reads its writes back in one thread, and only reads in another one."""

    def __init__(self, proxy: Proxy) -> None:
        self.visits: list[Visit] = []
        self._proxy = proxy
        self._is_stopping = False
        self._threads: list[threading.Thread] = []

    def start(self) -> None:
        """Wait until HAProxy uses a node. Return when there have been some requests."""
        wait_until(self._proxy.answers, "HAProxy uses a node", context=self._proxy.log.read_text)
        for name in [f"client{number}" for number in range(1, CLIENTS + 1)]:
            for writes in (True, False):
                self._threads.append(threading.Thread(target=self._run, args=(name, writes), daemon=True))
                self._threads[-1].start()
        wait_until(lambda: len(self.visits) > 20, "clients write and read", context=self._proxy.log.read_text)

    def stop(self) -> None:
        """Return when all requests have ended."""
        self._is_stopping = True
        for thread in self._threads:
            thread.join()

    def _run(self, name: str, writes: bool) -> None:
        for count in itertools.count(1):
            browser = Browser(
                lambda _: self._proxy.connect(TIMEOUT), f"{name}-{'writer' if writes else 'reader'}{count}"
            )
            requests: list[Callable[[str], Visit]] = [browser.write, browser.read] if writes else [browser.read]
            for request in itertools.cycle(requests):
                if self._is_stopping:
                    return
                self.visits.append(visit := request("HAProxy"))
                if visit.outcome is Outcome.UNKNOWN:
                    break  # It may still be applied, after a later write of this visitor. So a new visitor continues.
                time.sleep(PAUSE)


class RollingSite(CleanedUp):
    """`count` nodes, of which the first `running` run at first, with a `server`: "gunicorn" or "uvicorn"."""

    def __init__(self, server: str, directory: Path, binary: Path, *, count: int = 3, running: int = 3) -> None:
        self.server = server
        self.nodes = raft_nodes(count, directory, binary, DRAIN_TIME=DRAIN_TIME)
        self.running = self.nodes[:running]
        self.members = self.nodes[0].litefs["NODES"]
        for node, port in zip(self.nodes, free_ports(count), strict=True):
            self.members[node.name]["URL"] = f"http://127.0.0.1:{port}"
            node.environment["DJANGO_SETTINGS_MODULE"] = "tests.cluster.raft.project"
        self.proxy = Proxy("haproxy", self.nodes, directory)
        self.clients = Clients(self.proxy)
        self._output: list[str] = []

    def start(self) -> None:
        self.set_nodes(self.running)
        for node in self.running:
            self._launch(node)
        migrate = partial(primary_of(self.running).run_command, "migrate", "--run-syncdb", "-v0")
        wait_until(lambda: not migrate().returncode, "the tables are created", context=self.running[0].output)
        wait_equal(self.running)
        for node in self.running:
            self._wait_until_ready(node)
        self.proxy.start()

    def clean_up(self) -> None:
        self.clients.stop()
        self.proxy.clean_up()
        for node in self.nodes:
            node.clean_up()

    def _launch(self, node: SupervisedNode) -> None:
        node.start(application=web_server(self.server, address_of(node)))

    def _wait_until_ready(self, node: SupervisedNode) -> None:
        def is_ready() -> bool:
            with suppress(OSError, HTTPException), health_check(f"http://{address_of(node)}", "readiness", 5) as answer:
                return answer.status == 200
            return False

        wait_until(is_ready, f"{node.name} is ready", context=node.output)

    def _print(self, step: str) -> None:
        print(f"{now():.2f} {step}", flush=True)

    def stop_node(self, node: SupervisedNode) -> None:
        self._print(f"stop {node.name}, {'the primary' if node.is_primary() else 'a replica'}")
        node.stop()
        self._keep_output(node)
        self.running.remove(node)

    def _keep_output(self, node: SupervisedNode) -> None:
        """Keep the lines that explain errors, for the message of a failure."""
        lines = (line for line in node.lines if line.startswith(("litefs_run |", "app | POST", "app | GET")))
        self._output += [f"{node.name}: {line}" for line in lines]

    def start_node(self, node: SupervisedNode) -> None:
        """Start the node, and return when it is ready."""
        self._print(f"start {node.name}")
        self._launch(node)
        self._wait_until_ready(node)
        self.running.append(node)

    def restart_all(self) -> None:
        """Restart one node after the other: a replica, the primary, then the others."""
        replica, *others = sorted(self.running, key=SupervisedNode.is_primary)
        for node in (replica, *reversed(others)):
            self.stop_node(node)
            self.start_node(node)

    def set_nodes(self, nodes: Sequence[SupervisedNode]) -> None:
        """Change NODES on these nodes. It takes effect when a node starts."""
        for node in nodes:
            node.litefs["NODES"] = {other.name: self.members[other.name] for other in nodes}

    def add(self, node: SupervisedNode) -> None:
        """Start a node that is in NODES on all machines already, and make it a member."""
        self.start_node(node)
        self._run("litefs_members", "--add", node.name)

    def remove(self, node: SupervisedNode) -> None:
        """Remove a member, which must not be the primary, and stop the node."""
        if node.is_primary():
            other = next(other for other in self.running if other is not node)
            self._run("litefs_promote", other.name)
        self._run("litefs_members", "--remove", node.name)
        self.stop_node(node)

    def _run(self, command: str, *arguments: str) -> None:
        """Run a command on one of the nodes."""
        self._print(f"{command} {' '.join(arguments)}")
        done = self.running[0].run_command(command, *arguments)
        assert done.returncode == 0, done.stdout

    def finish(self, scenario: str) -> None:
        """Stop the clients, compare their writes with all databases, and print a table. Fails on any finding."""
        self.clients.stop()
        wait_equal(self.running)
        rows, *others = [tags(node) for node in self.running]
        counters = dict(query(self.running[0], "SELECT name, value FROM cluster_counter"))
        visits = self.clients.visits
        findings, lost = find_wrong(visits, rows, counters, NO_DISTURBANCE)
        if any(other != rows for other in others):
            findings.append("nodes differ")
        print(table([Round(f"{scenario}, {self.server}", visits, lost, findings=findings)]))
        for node in self.running:
            self._keep_output(node)
        assert not findings, "\n".join([*findings[:50], *self._output, self.proxy.log.read_text()[-5000:]])
