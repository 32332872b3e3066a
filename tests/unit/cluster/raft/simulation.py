"""Raft members in this process, with a simulated clock and network."""

import json
import logging
from collections import deque
from collections.abc import Callable, Collection
from itertools import combinations
from pathlib import Path
from random import Random
from typing import Any

import pysyncobj.syncobj
import pytest

from litefs_django.cluster.raft import leader_placement, local_member, membership, raft_file, step_runner
from litefs_django.cluster.raft.admin_changes import add_or_remove
from litefs_django.cluster.raft.lease_status import ChangeResult, ChangeStatus
from litefs_django.cluster.raft.links.connections import Message
from litefs_django.cluster.raft.local_member import TICK, LocalMember
from litefs_django.cluster.raft.pysyncobj_adapter import replicated_log, transport
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.cluster.raft.rules.state import Acquire, Barrier, CommandResult, Renew
from litefs_django.system.errors import LeaseError
from litefs_django.system.json_records import to_json
from tests.unit.cluster.raft.members import TTL

logger = logging.getLogger(__name__)

CLUSTER_ID = "LFSC1"
# The seconds of renewals. The first is shorter than a real lease may be, so that the two differ.
RENEWALS = (TTL / 2, TTL)


class SimulatedCluster:
    """Nodes web1 to web`count`, of which `members` are members. Without `members`, the test starts the nodes.

    Each step checks that there is one primary, one leader per term, and one member list per order, and that no node
    goes back to an older list, or uses its disk in the event loop.
    """

    def __init__(
        self, count: int, members: Collection[str], directory: Path, random: Random, patch: pytest.MonkeyPatch
    ) -> None:
        self.names = {f"web{number}" for number in range(1, count + 1)}
        self.nodes: dict[str, LocalMember] = {}
        self.random = random
        # Called for each message. The message is lost if this returns True.
        self.loses: Callable[[str, str, Message], bool] = lambda sender, receiver, message: False
        self.restarts: list[str] = []  # the errors with which nodes have ended
        self._directory = directory
        self._now = 1000.0
        self._links: dict[tuple[str, str], deque[Message | None]] = {}
        self._broken: set[frozenset[str]] = set()
        self._leaders: dict[int, str] = {}
        self._lists: dict[tuple[int, int], list[str]] = {}
        self._orders: dict[str, tuple[int, int]] = {}
        self._deadlines: dict[str, float] = {}
        patch.setattr(pysyncobj.syncobj, "monotonicTime", lambda: self._now)
        patch.setattr(pysyncobj.syncobj.random, "random", random.random)
        for module, name in (
            (replicated_log, "monotonic"),
            (transport, "monotonic"),
            (local_member, "monotonic"),
            (local_member, "now"),
            (step_runner, "monotonic"),
        ):
            patch.setattr(module, name, lambda: self._now)
        for module in (replicated_log, local_member, membership):
            patch.setattr(module, "steady_time", lambda: self._now)
        # The delays are random.
        patch.setattr(leader_placement.LeaderPlacement, "_adapt_to_distances", lambda placement: None)
        patch.setattr(raft_file, "write_atomically", self._store)
        patch.setattr(local_member, "NodeConnections", lambda name, others, wake: _Connections(self, name))
        if members:
            self._start_members(members)

    def _start_members(self, members: Collection[str]) -> None:
        for name in sorted(self.names):
            file = raft_file.RaftFile(self._directory / name)
            file.update(has_vote_record=name in members, term=1, member_list=MemberList(names=tuple(members), term=1))
            file.update(cluster_id=CLUSTER_ID)
            self.start(name)
        self.run_until(lambda: all(self.nodes[name].status().votes for name in members) and self.leader())
        self.run_until(lambda: all(node.member_list.term > 1 for node in self.nodes.values()))
        self.run_until(lambda: len({node.member_list for node in self.nodes.values()}) == 1)

    # Faults.

    def start(self, name: str, nodes: Collection[str] = (), **options: Any) -> None:
        self._log(f"{name} starts")
        self.nodes[name] = LocalMember(name, nodes or self.names, ttl=TTL, directory=self._directory / name, **options)
        self._reconnect(name)

    def kill(self, name: str, *, loses_disk: bool = False) -> None:
        self._log(f"{name} is killed{' and loses its disk' if loses_disk else ''}")
        del self.nodes[name]
        self._reconnect(name)
        self._deadlines.pop(name, None)
        if loses_disk:
            (self._directory / name / raft_file.NAME).unlink()
            del self._orders[name]

    def kill_all(self) -> None:
        for name in list(self.nodes):
            self.kill(name)

    def split(self, *groups: Collection[str]) -> None:
        """Connect only the nodes that are in the same group; all without an argument."""
        for pair in combinations(sorted(self.names), 2):
            self.connect(*pair, is_possible=not groups or any(set(pair) <= set(group) for group in groups))

    def connect(self, one: str, other: str, *, is_possible: bool) -> None:
        """Repair the connection between two nodes, or break it. Nodes do not notice a broken one."""
        pair = frozenset((one, other))
        if is_possible == (pair in self._broken):
            self._log(f"{one} and {other} are {'connected' if is_possible else 'separated'}")
            self._broken ^= {pair}
            self._reconnect(one, other)

    def _reconnect(self, name: str, *others: str) -> None:
        for other in others or sorted(self.names):  # the order of a set would change the run with each start
            self._links[name, other], self._links[other, name] = deque([None]), deque([None])

    # Time.

    def run_until(self, condition: Callable[[], object], timeout: float = 30.0) -> None:
        until = self._now + timeout
        while not condition():
            assert self._now < until, "timed out"
            self._step()

    def run_for(self, seconds: float, each_step: Callable[[], object] = lambda: None) -> None:
        until = self._now + seconds
        while self._now < until:
            each_step()
            self._step()

    def _step(self) -> None:
        """Deliver some messages, and let each node do its work."""
        self._now += TICK
        for (sender, receiver), messages in self._links.items():
            node = self.nodes.get(receiver)
            if node is None or sender not in node.nodes - {receiver} or frozenset((sender, receiver)) in self._broken:
                continue
            for _ in range(self.random.randint(0, len(messages))):
                message = messages.popleft()
                if message is None or not self.loses(sender, receiver, message):
                    node.connections.received.append((sender, message))
        for name in self.random.sample(list(self.nodes), len(self.nodes)):
            self._work(name)
        primaries = [name for name, deadline in self._deadlines.items() if deadline > self._now]
        assert len(primaries) < 2, f"two primaries: {primaries}"

    def _work(self, name: str) -> None:
        node = self.nodes[name]
        record = node._file.record
        node._raft.transport.process_repetitions()
        is_in_thread = node._may_write_file()
        try:
            node._step()
            assert is_in_thread or node._file.record is record, f"{name} writes its Raft file in the event loop"
        except LeaseError as error:
            self._log(f"{name}: {error}")
            self.restarts.append(f"{name}: {error}")
            self.kill(name)
            self.start(name, fixed_primary=node.fixed_primary)
        if node._raft._isLeader():
            term = node._raft.raftCurrentTerm
            assert self._leaders.setdefault(term, name) == name, f"two leaders in term {term}"

    def _store(self, path: Path, text: str) -> None:
        """Write a Raft file."""
        name, stored = path.parent.name, json.loads(text)["member_list"]
        order = stored["term"], stored["version"]
        if self._orders.get(name) != order:
            self._log(f"{name} stores {order} {stored['names']}")
        is_fixed = name in self.nodes and self.nodes[name].fixed_primary is not None
        assert is_fixed or self._orders.get(name, (0, 0)) <= order, f"{name} goes back to an older list"
        assert self._lists.setdefault(order, stored["names"]) == stored["names"], f"two lists {order}"
        self._orders[name] = order
        path.write_text(text)

    def _log(self, text: str) -> None:
        """Log an event. pytest shows the log if the test fails."""
        logger.info("%.3f %s", self._now, text)

    # Requests.

    def leader(self, names: Collection[str] = ()) -> str:
        """Return the leader with the highest term among these nodes, by default all; "" if none leads."""
        nodes = [self.nodes[name]._raft for name in names or self.nodes]
        return max(((raft.raftCurrentTerm, raft.selfNode.id) for raft in nodes if raft._isLeader()), default=(0, ""))[1]

    def elect(self, name: str) -> None:
        """Make this node the leader, although the others have one."""
        self.nodes[name]._raft.take_over()
        self.run_until(lambda: self.leader() == name)

    def change(self, name: str, **change: str) -> ChangeResult:
        """Do one step of a change of the members on this node."""
        result = add_or_remove(self.nodes[name], **change)
        if result.status is not ChangeStatus.PENDING:
            self._log(f"{name} {change}: {result}")
        return result

    def complete_change(self, name: str, **change: str) -> None:
        self.run_until(lambda: self.change(name, **change).status is ChangeStatus.DONE)

    def use_lease(self, name: str) -> None:
        """Acquire the lease, or renew it for a random time. The holder then becomes the leader."""
        node, requested = self.nodes[name], self._now
        lease = node.state.lease
        seconds = TTL if lease is None else self.random.choice(RENEWALS)

        def on_result(result: CommandResult | None) -> None:
            if result and result.is_done and result.state.lease:
                grant = result.state.lease.grant
                node.propose(Barrier(), lambda barrier: on_barrier(barrier, grant))

        def on_barrier(result: CommandResult | None, grant: int) -> None:
            if result and result.state.holds(name, grant):
                self._log(f"{name} is the primary")
                self._deadlines[name] = max(self._deadlines.get(name, 0.0), requested + seconds)
                node.placement.lead(is_optional=True)

        if lease is None and node.is_member:
            after = node.state.grants
            node.propose(
                Acquire(session=name, node=name, value="", ttl=TTL, after=after, cluster_id=CLUSTER_ID), on_result
            )
        elif lease is not None and lease.node == name:
            node.propose(Renew(session=name, grant=lease.grant, seconds=seconds), on_result)

    def use_leases(self) -> None:
        for name in self.nodes:
            self.use_lease(name)


class _Connections:
    """Replaces NodeConnections."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        self.received: deque[tuple[str, Message | None]] = deque()
        self._cluster = cluster
        self._name = name

    def send(self, node: str, message: Message) -> None:
        if node in self._cluster.nodes:
            self._cluster._links[self._name, node].append(json.loads(to_json(message)))

    def send_to_all(self, message: Message) -> None:
        for node in self._cluster.nodes:
            if node != self._name:
                self.send(node, message)
