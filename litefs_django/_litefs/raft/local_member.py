"""This node's part in Raft, which replicates the state of the lease among the nodes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from time import monotonic

from litefs_django._litefs.databases.positions import Txids
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.raft.links.connections import NodeConnections
from litefs_django._litefs.raft.links.distances import DistanceMeter
from litefs_django._litefs.raft.links.hello import Hello, HelloTimes
from litefs_django._litefs.raft.pysyncobj_adapter.replicated_log import AppliedState, ReplicatedLog, ResultCallback
from litefs_django._litefs.raft.pysyncobj_adapter.transport import Entry
from litefs_django._litefs.raft.raft_file import RaftFile
from litefs_django._litefs.raft.rules.in_sync import NO_RECORD, InSync, newest
from litefs_django._litefs.raft.rules.layout import DEFAULT_PRIORITY, Layout
from litefs_django._litefs.raft.rules.member_list import MemberList
from litefs_django._litefs.raft.rules.state import Barrier, Command, CommandResult, SetClusterId, State
from litefs_django._litefs.raft.rules.timing import (
    RETRY,
    ExpiryTimer,
    LeaseTimes,
    VotePermission,
    VoteReason,
    VoteStatus,
)
from litefs_django._litefs.raft.steady_clock import steady_time
from litefs_django._litefs.raft.step_runner import StepRunner
from litefs_django._litefs.system.node_file import boottime_ns

logger = logging.getLogger(__name__)

# Seconds between two steps, at most: during a change, and otherwise. The steady clock needs regular readings.
TICK = 0.025
_IDLE_TICK = 0.1


def now() -> float:
    """Return the seconds of CLOCK_BOOTTIME."""
    return boottime_ns() / 1e9


class LocalMember:
    """This node in the Raft cluster. `run` does all work, in steps; the other methods are thread-safe.

    `nodes` are the names in NODES, `name` is this one's. `ttl` is LEASE_TTL in seconds, `directory` is for the Raft
    file, `is_synchronous` and `priority` are as in Hello. `on_change` is called after each change of `state` or
    `peers`, in any thread, and `after_step` in the event loop. The caller must also run `connections`. Raise LeaseError
    if it cannot start.
    """

    def __init__(
        self,
        name: str,
        nodes: Collection[str],
        *,
        ttl: float,
        directory: Path,
        is_bootstrap: bool = False,
        is_synchronous: bool = False,
        priority: int = DEFAULT_PRIORITY,
        on_change: Callable[[], None] = lambda: None,
        after_step: Callable[[], None] = lambda: None,
    ) -> None:
        self.name = name
        self.times = LeaseTimes(ttl)
        self.nodes = frozenset(nodes)
        self.peers: dict[str, Hello] = {}  # the last hello of each connected node; its HelloTimes may be older
        # Set by InSyncTracker, and sent with each hello.
        self.stored_in_sync = NO_RECORD
        self.copies: Mapping[str, str] | None = None
        self.is_disk_full = False
        self.own_deadline = 0.0  # of this node's last lease, by `now`; set by LeaseService
        self._is_leaving = False
        self._file = RaftFile(directory)
        self._on_change = on_change
        self._after_step = after_step
        self._timer = ExpiryTimer()
        others = self.nodes - {name}
        self._vote_permission = VotePermission(
            self.times,
            others,
            has_vote_record=self._file.record.has_vote_record,
            is_bootstrap=is_bootstrap,
            started=steady_time(),
        )
        self._announced: tuple[Txids | None, int, bool] = None, -1, False
        self._unawaited: tuple[str, ...] = ()
        self._priority = priority
        self._distances = DistanceMeter(name)
        self._last_layout: tuple[object, Layout] = None, Layout()
        self._adapted_to: object = None  # with these inputs, `_adapt_to_distances` has nothing to do
        self._renewed_at = steady_time()  # the last time at which a holder renewed the lease
        self._retry_at: dict[str, float] = {}
        self._logged_status: VoteStatus | None = None
        self._is_stopping = False
        self._is_bootstrap = is_bootstrap
        self._is_synchronous = is_synchronous
        self._wanted_list: MemberList | None = None
        self._applied = AppliedState(self._on_state_change)
        self._steps = StepRunner(self._step, self._may_write_file, self._finish_step)
        self.connections = NodeConnections(name, others, wake=self._on_messages)
        self._raft = ReplicatedLog(self, name, others, file=self._file, applied=self._applied)
        lost = set(self.member_list.names) - self.nodes
        if is_bootstrap and lost:
            names = ", ".join(sorted(lost))
            logger.warning('Removing %s from the members, with all data that only they have: not in "NODES"', names)
            self._store_list(self.member_list.forked(self.nodes.intersection(self.member_list.names) or self.nodes))
        self._use_list()

    @property
    def state(self) -> State:
        """The state as far as this node has applied it."""
        return self._applied.state

    @property
    def holder(self) -> str | None:
        """Name of the node that holds the lease; None if no node does, or if it has expired by this node's clock."""
        state = self.state
        return state.lease.node if state.lease and self._timer.seconds_left(state, steady_time()) else None

    @property
    def cluster_id(self) -> str:
        """LiteFS's cluster id; "" while this node knows none."""
        return self.state.cluster_id or self._file.record.cluster_id

    @property
    def raft_leader(self) -> str | None:
        """Name of the Raft leader; None if this node knows none or is not connected to it."""
        leader = self._raft.leader
        return leader if leader == self.name or leader in self.peers else None

    @property
    def next_leader(self) -> str | None:
        """The other voting member that is nearest to the primary; None if none is connected."""
        layout = self.layout
        primary = self.holder or self.name
        voters = [name for name, hello in self.peers.items() if hello.is_voting and name in self.member_list.names]
        return min(voters, key=lambda name: layout.distance(primary, name), default=None)

    def status(self) -> LeaseStatus:
        """Return this node's view of the cluster, for litefs_status and litefs_check."""
        vote_status = self._vote_permission.status(steady_time())
        return LeaseStatus(
            leader=self.raft_leader,
            term=self._raft.term,
            members=self.member_list.names,
            reachable=sorted({self.name, *self.peers}),
            left=self._timer.seconds_left(self.state, steady_time()),
            votes=vote_status.is_voting,
            vote_status=vote_status.text,
            refused=self._raft.transport.disagreements,
            in_sync=None if self.lost_records else self.in_sync,
            state=self.state,
            layout=self.layout,
        )

    @property
    def layout(self) -> Layout:
        """The distances and priorities of this node and of those that are connected to it."""
        peers = self.peers
        names = self.member_list.names
        is_new = not self.state.grants
        # Equal hellos can have other distances. `peers` is replaced, never changed, and stays alive in `inputs`.
        inputs = (id(peers), peers, self._distances.measured, names, is_new)
        known, layout = self._last_layout
        if inputs != known:
            layout = self._distances.layout(self._priority, peers, names, is_new=is_new)
            self._last_layout = inputs, layout
        return layout

    @property
    def commit_time(self) -> float:
        """Seconds that a command of this node spends on the network. Add them to each timeout for a command."""
        return self.layout.commit_time(self.name, self.raft_leader or self.name)

    def propose(self, command: Command, on_result: ResultCallback = lambda result: None) -> None:
        """Propose a command. `on_result` is called in any thread, or never.

        The command may be applied at any later time, even after `on_result(None)`.
        """
        if self.raft_leader is None or self._is_stopping:
            on_result(None)  # PySyncObj would wait for a leader that it cannot reach
            return
        self._raft.propose(command, on_result)
        self._steps.step_soon()

    @property
    def member_list(self) -> MemberList:
        """The newest member list that this node has received."""
        return self._file.record.member_list

    @property
    def is_member(self) -> bool:
        return self.name in self.member_list.names

    @property
    def is_voting(self) -> bool:
        return self._vote_permission.is_admitted

    @property
    def is_list_stored(self) -> bool:
        """Return True if a majority of the members has stored the list that this node has.

        Nodes in a later term do not count: they may have voted for a leader with an older list.
        """
        current = self.member_list
        hellos = {**self.peers, self.name: self.hello()}.items()
        return current.has_majority(
            [name for name, hello in hellos if hello.member_list == current and hello.term <= current.term]
        )

    def request_list(self, wanted: MemberList) -> None:
        """Ask the leader to replace `member_list`. The new list may add or remove one name.

        The request can get lost: repeat it until `member_list` has changed.
        """
        if self.raft_leader == self.name:
            self.on_wanted_list(wanted)
        elif self.raft_leader is not None:
            self.connections.send(self.raft_leader, {"type": "members", **asdict(wanted)})
        self._steps.step_soon()

    def announce(self, txids: Txids | None, grants: int, *, is_allowed: bool = False) -> None:
        """Send all nodes the TXIDs of this node's databases, read when State.grants was `grants` (Hello)."""
        if self._announced == (txids, grants, is_allowed):
            return
        self._announced = txids, grants, is_allowed
        self._raft.transport.say_hello()
        self._steps.step_soon()

    def set_unawaited(self, names: tuple[str, ...]) -> None:
        """Send all nodes `Hello.unawaited`, if it has changed."""
        if self._unawaited != names:
            self._unawaited = names
            self._raft.transport.say_hello()
            self._steps.step_soon()

    @property
    def in_sync(self) -> InSync:
        """The newest record of the in-sync nodes that this node knows (in_sync.py).

        The record is valid without `lost_records`, and cannot change while no node holds the lease.
        """
        # After a restart of all nodes, the record is only on their disks.
        records = [hello.in_sync for hello in self.peers.values() if hello.in_sync is not None]
        return newest(self.state.in_sync, self.stored_in_sync, *records)

    @property
    def lost_records(self) -> list[str]:
        """The members that may have a newer record than `in_sync`, and newer data; none if a majority is known.

        These members have new disks, or are not connected. With --bootstrap, they are lost for good.
        """
        stored_by = set(self.in_sync.stored_by)
        is_in_raft_state = self.state.in_sync.version != 0  # then no disk has a newer one
        if is_in_raft_state or self._is_bootstrap:
            return []
        if not stored_by:  # a new cluster, unless the absent members have a record
            connected = {self.name, *self.peers}
            return [] if self.member_list.has_majority(connected) else sorted(set(self.member_list.names) - connected)
        on_disks = {name: hello.in_sync for name, hello in self.peers.items()} | {self.name: self.stored_in_sync}
        with_record = {name for name, record in on_disks.items() if record is not None and record.version}
        is_majority_known = 2 * len(stored_by & with_record) > len(stored_by)
        return [] if is_majority_known else sorted(stored_by - with_record)

    @property
    def gives_way(self) -> bool:
        """True if this node's disk is full, and a replica with free space could be the standby or the next primary."""
        lease = self.state.lease
        replicas = {name for name in self.member_list.names if lease is None or name != lease.node}
        with_space = {name for name, hello in self.peers.items() if hello.copies is not None and not hello.is_disk_full}
        return self.is_disk_full and bool(replicas & with_space)

    def find_storing(self, record: InSync) -> tuple[str, ...]:
        """Return the members that store records: those with an older version do not. `record` is the last one."""
        storing = {name for name, hello in self.peers.items() if hello.in_sync is not None}
        return tuple(name for name in self.member_list.names if name in {self.name, *storing, *record.stored_by})

    def leave(self) -> None:
        """Hand the leadership to `next_leader`, now and whenever this node gets it."""
        self._is_leaving = True
        self._steps.step_soon()

    async def run(self) -> None:
        """Take part in the cluster until this task is canceled. Raise LeaseError if the process has to be restarted."""
        try:
            await self._steps.run()
        finally:
            self._is_stopping = True

    def _on_messages(self) -> None:
        if not self._steps.is_in_thread:
            self._raft.transport.process_repetitions()
        if self.connections.received:
            self._steps.step_now()

    def _step(self) -> float:
        """Process messages, commands and timers. Return the seconds until the next step is due."""
        self._raft.transport.process_messages()
        # The tick may admit this node. Before that, the other nodes of a new cluster must learn that it is empty.
        self._raft.transport.send_due_hello()
        self._propose_due_commands()
        self._raft.tick()
        self._log_vote_status()
        if self._is_retry_due("distances"):
            self._adapt_to_distances()
        if self._is_leaving and self._raft.is_leader and self._is_retry_due("leave"):
            self._raft.hand_over(self.next_leader)
        return self._seconds_until_due()

    def _finish_step(self) -> None:
        self.connections.flush()
        self._after_step()

    def _seconds_until_due(self) -> float:
        lease_left = self._timer.seconds_left(self.state, steady_time())
        is_expiring = lease_left is not None and lease_left < _IDLE_TICK
        is_changing = is_expiring or self._is_leaving or self._raft.has_unapplied_entries()
        if is_changing or not self.is_voting or self.raft_leader is None or not self._is_file_current():
            return TICK
        return min(self._raft.seconds_until_due(), _IDLE_TICK)

    def _may_write_file(self) -> bool:
        """Return True if the next step may write the Raft file. The disk may hang."""
        may_campaign = self._raft.seconds_until_campaign() < TICK
        return may_campaign or not self._is_file_current() or self._raft.transport.may_change_file()

    def _is_file_current(self) -> bool:
        """Return True if only a campaign or another node's message can change the Raft file."""
        record = self._file.record
        if not (record.has_vote_record and record.cluster_id and record.member_list.names):
            return False
        if self._wanted_list is not None and self._raft.is_leader:
            return False
        return record.member_list.term >= record.term

    # transport.MemberCallbacks, called in a step.

    @property
    def log(self) -> Sequence[Entry]:
        return self._raft.log

    def hello(self) -> Hello:
        txids, grants, is_allowed = self._announced
        sent = monotonic()
        return Hello(
            nodes=sorted(self.nodes),
            member_list=self.member_list,
            ttl=self.times.ttl,
            cluster_id=self.cluster_id,
            term=self._file.record.term,
            has_vote_record=self._file.record.has_vote_record,
            is_voting=self.is_voting,
            positions=txids,
            grants=grants,
            in_sync=self.stored_in_sync,
            copies=None if self.gives_way else self.copies,
            is_disk_full=self.is_disk_full,
            is_synchronous=self._is_synchronous,
            unawaited=self._unawaited,
            lease_left=max(0.0, self.own_deadline - now()),
            is_allowed=is_allowed,
            priority=self._priority,
            distances=self._distances.measured,
            sent=sent,
            echoes=self._distances.echoes(sent),
        )

    def on_hello(self, name: str, hello: Hello) -> None:
        self._vote_permission.on_hello(name, hello.term, has_vote_record=hello.has_vote_record)
        self._store_cluster_id(hello.cluster_id)
        self.on_times(name, hello)
        if hello.member_list.order > self.member_list.order:
            self._raft.stop_leading()  # the votes for this node were based on the old list
            self._store_list(hello.member_list)
        elif hello.term > self._raft.term and self._raft.is_leader:
            # The other node ignores leaders in lower terms. Only a member would end that, with a campaign.
            self._raft.stop_leading(hello.term)
        known = self.peers.get(name)
        self.peers = {**self.peers, name: hello}
        if known is None or (not known.echoes and hello.echoes):
            self._raft.transport.say_hello()  # the first election needs the distances
        if known != hello:
            self._on_change()

    def on_times(self, name: str, times: Hello | HelloTimes) -> None:
        lease = self.state.lease
        if lease is not None and lease.node == name:
            self._timer.postpone(self.state, steady_time(), times.lease_left)
        self._distances.on_hello(name, times, monotonic())

    def on_refused(self, hello: Hello) -> None:
        """Stop voting if the other node was recovered without this one: there must not be a second primary."""
        if hello.cluster_id == self.cluster_id and self.member_list.has_ignored_fork(hello.member_list):
            self._vote_permission.is_member = False
            self._raft.stop_leading()

    def on_wanted_list(self, wanted: MemberList) -> None:
        if wanted != self._wanted_list:  # _change_list compares the object, so a repeated request must not replace it
            self._wanted_list = wanted

    def may_get_lease(self, name: str) -> bool:
        """Return True for members, unless their removal has begun."""
        wanted = self._wanted_list
        return name in self.member_list.names and (wanted is None or name in wanted.names)

    def on_disconnect(self, name: str) -> None:
        self.peers = {peer: hello for peer, hello in self.peers.items() if peer != name}
        self._distances.on_disconnect(name)
        self._on_change()

    def try_to_admit(self) -> bool:
        if not self._vote_permission.may_vote(steady_time()):
            return False
        if not self.member_list.names:
            # At the first start of a cluster, all nodes have the same NODES (transport.disagreement).
            self._store_list(MemberList(names=tuple(sorted(self.nodes)), version=1))
        if not self._file.record.has_vote_record:
            # Without its Raft file the node may have voted in any term up to the highest of all members.
            self._file.update(has_vote_record=True)
            self._raft.skip_votes_until(self._vote_permission.term)
        return True

    def _store_cluster_id(self, cluster_id: str) -> None:
        """Store the id, because the log is lost when all nodes restart."""
        if cluster_id and not self._file.record.cluster_id:
            self._file.update(cluster_id=cluster_id)

    def _store_list(self, member_list: MemberList) -> None:
        self._file.update(member_list=member_list)
        self._use_list()
        self._raft.transport.say_hello()

    def _use_list(self) -> None:
        if names := self.member_list.names:
            self._raft.set_members(names)
            self._vote_permission.is_member = self.is_member
            self._vote_permission.is_only_member = names == (self.name,)

    def _update_list(self) -> None:
        """Do the leader's part of a change (../DESIGN.md, "Changing the members")."""
        current = self.member_list
        wanted = self._wanted_list
        if current.term < self._raft.term:
            self._store_list(replace(current, term=self._raft.term))
        elif wanted is not None and self._is_retry_due("members"):
            self.propose(Barrier(), lambda result: self._change_list(wanted) if result else None)

    def _change_list(self, wanted: MemberList) -> None:
        """Store the wanted list. Call this once everything that a removed node has proposed is applied."""
        if wanted is not self._wanted_list:
            return
        self._wanted_list = None
        lease = self.state.lease
        if (
            not self._raft.is_leader
            or wanted.order != (self.member_list.term, self.member_list.version + 1)
            or not self.is_list_stored
            or (lease and lease.node not in wanted.names)
        ):
            return  # the request is outdated, or has to be repeated
        if self.name in wanted.names:
            self._store_list(wanted)
        else:
            self._raft.hand_over()  # the next leader removes this node

    def _on_state_change(self, *, is_restored: bool) -> None:
        if self.state.lease and self.state.lease.renewals:
            self._renewed_at = steady_time()
        self._timer.observe(self.state, steady_time(), is_restored=is_restored)
        self._store_cluster_id(self.state.cluster_id)
        self._on_change()

    def _log_vote_status(self) -> None:
        if self.is_voting and self._logged_status is not None and self._logged_status.is_voting:
            return
        status = self._vote_permission.status(steady_time())
        is_about_to_vote = status.reason is VoteReason.NOT_CONNECTED and self.peers
        if status != self._logged_status and not is_about_to_vote:
            logger.info(status.text)
            self._logged_status = status

    def _propose_due_commands(self) -> None:
        if self.raft_leader is None:
            return
        if self._raft.is_leader:
            self._update_list()
        if expire := self._timer.expire_command(self.state, steady_time()):
            self.propose(expire)
        if self._vote_permission.needs_catch_up and self._is_retry_due("catch up"):
            self.propose(Barrier(), self._on_caught_up)
        cluster_id = self._file.record.cluster_id
        if cluster_id and not self.state.cluster_id and self._raft.is_leader and self._is_retry_due("cluster id"):
            self.propose(SetClusterId(cluster_id=cluster_id))

    def _adapt_to_distances(self) -> None:
        """Set Raft's timeouts, and hand the leadership to a nearer member between two renewals."""
        layout = self.layout
        lease = self.state.lease
        leader = self.raft_leader
        holder = lease.node if lease and (lease.node == self.name or lease.node in self.peers) else None
        inputs = (layout, leader, holder)
        if holder is not None and inputs == self._adapted_to:
            return
        to_leader = layout.distance(self.name, leader, 0.0) if leader else None
        self._raft.set_distances(to_leader, layout.farthest(self.name))
        better = layout.better_leader(self.name, holder or self._next_primary(layout)) if self._raft.is_leader else None
        self._adapted_to = None if better else inputs
        is_quiet = self.times.is_quiet(steady_time() - self._renewed_at, is_held=holder is not None)
        if better and is_quiet and self._is_retry_due("better leader", self.times.ttl):
            self._raft.hand_over(better)

    def _next_primary(self, layout: Layout) -> str | None:
        successors = self.in_sync.receivers.keys() & layout.distances or layout.best_primaries(layout.candidates)
        return min(successors, default=None)

    def _on_caught_up(self, result: CommandResult | None) -> None:
        if result:
            self._vote_permission.on_caught_up()

    def _is_retry_due(self, task: str, interval: float = RETRY) -> bool:
        if monotonic() < self._retry_at.get(task, 0.0):
            return False
        self._retry_at[task] = monotonic() + interval
        return True
