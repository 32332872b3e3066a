"""Real nodes on this machine. Each method waits for a state; after a timeout, its error shows the nodes' output."""

import re
import sqlite3
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from copy import deepcopy
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

from litefs_django.cluster.peers.control import ask
from litefs_django.litefs.api import LiteFSClient
from tests.support import machine
from tests.support.bare_node import BareNode
from tests.support.clock import Clocks
from tests.support.consul import ConsulAgent, consul
from tests.support.disks import loop_disk
from tests.support.machine import SECRET, CleanedUp, free_ports
from tests.support.network import Network
from tests.support.node import DATABASE, Node
from tests.support.processes import wait_for_nodes
from tests.support.project.prepare import prepared_database

_RETRY = re.compile(r"^litefs \| .*(retrying|existing primary found)")


class Cluster(CleanedUp):
    """`count` nodes, by default with Raft under litefs_run. A context manager that starts them, and cleans up.

    - `election`: "raft", or "static", with node1 as the primary. "consul" is for `use_own_litefs` and old releases.
    - `bare`: the nodes run LiteFS alone, with a static lease. LITEFS_YML is then a part of their litefs.yml.
    - `witnesses`: the last nodes are witnesses.
    - `server`: "gunicorn" or "uvicorn" serves the project on each node, with `server_options`.
    - `network`: each node is a host of a `Network`, and Consul the last one. This needs root.
    - `disks`: each DATA_PATH is a `loop_disk` of so many megabytes, or what this function mounts. This needs root.
    - `clocks`: the nodes have `Clocks`. This needs gcc.
    - `tables`: False leaves the nodes without a database. That is the default for bare nodes without a server.
    - `shares_media`: `Node.media` is a shared directory. Several nodes need a `server` for that.
    - `django`: Django settings. All other keyword arguments are keys of LITEFS, such as `LEASE_TTL=30`.
      project/settings.py describes the default of `READS`.
    """

    def __init__(
        self,
        directory: Path,
        count: int = 3,
        *,
        election: str = "raft",
        bare: bool = False,
        witnesses: int = 0,
        server: str | None = None,
        server_options: Sequence[str] = (),
        network: bool = False,
        disks: int | Callable[[Path], AbstractContextManager[None]] = 0,
        clocks: bool = False,
        tables: bool | None = None,
        shares_media: bool = False,
        django: Mapping[str, Any] | None = None,
        **litefs: Any,
    ) -> None:
        self.directory = directory
        self.election = "static" if bare else election
        host_count = count + 1 if election == "consul" else count
        self.network = Network(host_count if network else 0)
        self._needs_tables = bool(server or not bare) if tables is None else tables
        self.journal_mode = "WAL"  # of the first tables; the ENGINE chooses WAL for a new database
        self._disks, self._has_clocks = disks, clocks
        self._services: ExitStack | None = None
        self.members: dict[str, dict[str, Any]] = {f"node{number}": {} for number in range(1, count + 1)}
        defaults = {
            "BINARY": str(machine.litefs()),
            "NODES": self.members,
            "SECRET": SECRET,
            **self._election_settings(),
        }
        kind = BareNode if bare else Node
        self.nodes = [kind({**defaults, **litefs, "NODE": name}, directory / name) for name in self.members]
        for host, node in enumerate(self.nodes, 1):
            node.port, http_port, relay_port = (8000, 20202, 20204) if network else free_ports(3)
            node.address = self.network.address(host) if network else "127.0.0.1"
            node.django = deepcopy({"PAGES": "visits" if server else None, **(django or {})})
            if shares_media:
                node.share_media()
            node.member.update(ADDRESS=node.address, HTTP_PORT=http_port, RELAY_PORT=relay_port)
            if host > count - witnesses:
                node.member["WITNESS"] = True
            elif server:
                node.server, node.member["URL"] = server, node.url
                node.server_options = list(server_options)
        for node in self.bare_nodes:
            self._use_static_lease(node)

    def _use_static_lease(self, node: BareNode) -> None:
        """Replace the settings for litefs_run by those of a site that has its own litefs.yml."""
        primary = self.nodes[0]
        url = f"http://127.0.0.1:{self.members[primary.name]['HTTP_PORT']}"
        lease = {"type": "static", "hostname": primary.name, "advertise-url": url, "candidate": node is primary}
        node.yml = deepcopy(node.litefs.pop("LITEFS_YML", {}))
        node.yml["lease"] = lease | {"reconnect-delay": "100ms"} | node.yml.get("lease", {})
        node.litefs["HTTP_PORT"] = node.member["HTTP_PORT"]
        for key in ("NODES", "LEADER_ELECTION", "PRIMARY"):
            del node.litefs[key]
        if len(self.nodes) > 1 and primary.server:
            node.litefs["PRIMARY_URL"] = primary.url

    def _election_settings(self) -> dict[str, Any]:
        if self.election == "raft":
            return {"LEADER_ELECTION": "raft"}
        if self.election == "consul":
            address = self.network.address(self.network.hosts[-1]) if self.network.hosts else "127.0.0.1"
            self.consul = ConsulAgent(self.directory / "consul", consul(), address)
            return {"LEADER_ELECTION": "consul", "CONSUL": {"URL": self.consul.url, "KEY": "litefs"}}
        return {"LEADER_ELECTION": "static", "PRIMARY": "node1"}

    # Starting and stopping

    def start_services(self) -> None:
        """Start Consul, the disks, the clocks and the network, but no node."""
        if self._services is not None:
            return
        self._services = ExitStack()
        for node in self.nodes if self._disks else ():
            disk = self._disks(node.data) if callable(self._disks) else loop_disk(node.data, self._disks)
            self._services.enter_context(disk)
            node.data.chmod(0o700)
        if self._has_clocks:
            self.clocks = Clocks(self.nodes, self.directory)
        if self.network.hosts:
            self._services.enter_context(self.network)
            for host, node in enumerate(self.nodes, 1):
                node.prefix, node.on_host = self.network.prefix(host), partial(self.network.visiting, host)
        if self.election == "consul":
            self._services.callback(self.consul.clean_up)
            with self.network.visiting(self.network.hosts[-1]) if self.network.hosts else nullcontext():
                self.consul.start()

    def start(self, *arguments: str, nodes: Sequence[Node] | None = None, **options: Any) -> None:
        """Start the nodes that do not run, as `Node.start` does. Wait until they are ready and settled."""
        self.start_services()
        starting = [node for node in nodes or self.nodes if not node.is_running]
        for node in starting:
            node.kill_remaining()
            node.start() if node.is_witness else node.start(*arguments, **options)
        if self._needs_tables and "--migrate" not in arguments:
            self._create_tables()
        self._needs_tables = False
        for node in starting:
            node.wait_ready()
        self.wait_settled()

    def _create_tables(self) -> None:
        names = [DATABASE, *(["second.sqlite3"] if self.nodes[0].django.get("SECOND_DATABASE") else [])]
        with closing(sqlite3.connect(":memory:")) as content:
            content.deserialize(prepared_database())
            primary = self.wait_settled()
            for name in names:
                with closing(sqlite3.connect(primary.database(name), timeout=30)) as target:
                    target.execute(f"PRAGMA journal_mode = {self.journal_mode}")
                    content.backup(target)
        self.wait_equal(*names)

    def clean_up(self) -> None:
        with self._services or ExitStack() as stack:
            for node in self.nodes:
                stack.callback(node.clean_up)

    def promote(self, node: Node) -> None:
        """Make `node` the primary, as litefs_promote does."""
        ask(self.primary.run_path, "promote", timeout=60, node=node.name)
        self.wait_for(node.is_primary, f"{node.name} is the primary")
        self.wait_settled()

    def hand_off(self, node: Node) -> None:
        """Make the primary's LiteFS pass its Raft lease to `node`, whatever locks and transactions are open.

        Wait only until it has left its role. No commit may be in progress: LiteFS would lose it.
        """
        self.wait_equal()
        primary = self.primary
        old, new = (LiteFSClient(each.litefs_url, 30) for each in (primary, node))
        old.hand_off(new.info().node_id)
        self.wait_for(lambda: not old.info().is_primary, "the primary has left its role")

    def use_members(self, nodes: Sequence[Node]) -> None:
        """Set NODES of these nodes to exactly these nodes."""
        for node in nodes:
            node.litefs["NODES"] = {other.name: self.members[other.name] for other in nodes}

    # Nodes and roles

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    def host(self, node: Node) -> int:
        return self.nodes.index(node) + 1

    def others(self, *nodes: Node) -> list[Node]:
        """Return the other nodes with data."""
        return [node for node in self.nodes if node not in nodes and not node.is_witness]

    @property
    def data_nodes(self) -> list[Node]:
        return self.others()

    @property
    def bare_nodes(self) -> list[BareNode]:
        return [node for node in self.nodes if isinstance(node, BareNode)]

    @property
    def answering(self) -> list[Node]:
        return [node for node in self.nodes if node.is_answering]

    @property
    def primary(self) -> Node:
        return self.nodes[0] if self.election == "static" else self.wait_primary()

    @property
    def replicas(self) -> list[Node]:
        return self.others(self.primary)

    @property
    def replica(self) -> Node:
        return self.replicas[0]

    @property
    def standby(self) -> Node:
        return self.node(self.wait_for(self.primary.standby_names, "there is a standby")[0])

    # Waiting. Pass `among` while a node is paused or cut off.

    def wait_for[T](self, condition: Callable[[], T], what: str | Callable[[], str], timeout: float = 100.0) -> T:
        return wait_for_nodes(condition, what, timeout, self.output)

    def _only_primary(self, among: Sequence[Node]) -> list[Node]:
        assert among, f"No node runs.\n{self.output()}"
        found = [node for node in among if node.is_primary()]
        return found if len(found) == 1 else []

    def wait_primary(self, among: Sequence[Node] = ()) -> Node:
        """Wait until exactly one node is the primary, and return it."""
        return self.wait_for(lambda: self._only_primary(among or self.answering), "one node is the primary")[0]

    def wait_settled(self, among: Sequence[Node] = ()) -> Node:
        """Wait until all nodes follow one primary, which has a standby. Return the primary."""

        def settled() -> list[Node]:
            nodes = among or self.answering
            return [
                primary
                for primary in self._only_primary(nodes)
                if all(node is primary or node.follows(primary) for node in nodes)
                and (
                    isinstance(primary, BareNode)
                    or self.election == "consul"
                    or len(nodes) == 1
                    or primary.has_standby()
                )
            ]

        return self.wait_for(settled, "all nodes follow one primary, which has a standby")[0]

    def wait_voting(self) -> None:
        """Wait until all running nodes vote, as a failover needs. A node votes one LEASE_TTL after its restart."""
        self.wait_for(lambda: all(node.is_voting() for node in self.nodes if node.is_running), "all vote")

    def wait_equal(self, *names: str, among: Sequence[Node] = ()) -> None:
        """Wait until all nodes have the same position in each of these databases."""
        found: dict[str, list[object]] = {}

        def are_equal() -> bool:
            for name in names or [DATABASE]:
                found[name] = [node.position(name) for node in among or self.answering]
            return all(None not in positions and len(set(positions)) == 1 for positions in found.values())

        self.wait_for(are_equal, lambda: f"the positions are equal: {found}")

    def output(self, lines: int = 60) -> str:
        """Return the end of each node's output. LiteFS's endless retries would hide their cause, so they are cut."""
        shown = []
        for node in self.nodes:
            shown.append(f"--- {node.name}{'' if node.is_running else ' (not running)'}")
            kept = []
            for is_retry, group in groupby(node.lines[:], lambda line: bool(_RETRY.search(line))):
                run = list(group)
                kept += [*run[:2], f"[{len(run) - 4} similar lines]", *run[-2:]] if is_retry and run[5:] else run
            shown += kept[-lines:]
        return "\n".join(shown)
