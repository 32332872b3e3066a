"""This node's part in Raft: it exchanges messages with the other nodes, and applies the commands that they agree on.

The nodes use Raft for one small `State`, which says who holds the *lease*. The holder is the primary, the only node
that writes to the databases. election/lease.py proposes commands such as Acquire and Renew here, and reads the
resulting state. PySyncObj implements Raft itself (`ReplicatedLog`).

Terms:

- The *leader* is the node that orders Raft's commands. It need not be the primary. Each *campaign* for that role starts
  a new *term*.
- A *member* is a node that may vote. Adding a node to NODES does not make it one; `litefs_members` does.
- A *peer* is another node that is connected now.
- A *hello* is a message with a node's settings and state. Each node sends one to its peers four times a second.
- A *step* processes the messages, commands and timers that are due. Only one step runs at a time.
- The *Raft file* keeps the term, the vote, the member list and LiteFS's cluster id through a restart. The log and the
  state are only in memory.

A node goes through these states:

1. Started. It applies commands, but does not vote yet: it may have forgotten a renewal that it confirmed.
2. Voting (`is_voting`), as a follower or as the leader. Only members get here.
3. Leaving (`placement.leave`). It hands over the leadership before a planned stop.
4. Stopped. `run` has ended, and proposals fail.

DESIGN.md explains why these rules are safe.
"""

from collections.abc import Callable, Collection
from pathlib import Path
from time import monotonic
from typing import Unpack

from litefs_django.cluster.raft.data_reports import DataReports
from litefs_django.cluster.raft.leader_placement import LeaderPlacement
from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.cluster.raft.links.connections import NodeConnections
from litefs_django.cluster.raft.links.distances import DistanceMeter
from litefs_django.cluster.raft.links.hello import Hello, HelloTimes, Notices
from litefs_django.cluster.raft.membership import Membership
from litefs_django.cluster.raft.pysyncobj_adapter.replicated_log import ReplicatedLog, ResultCallback
from litefs_django.cluster.raft.raft_file import RaftFile
from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.cluster.raft.rules.state import Command, SetClusterId, State
from litefs_django.cluster.raft.rules.timing import ExpiryTimer, LeaseTimes
from litefs_django.cluster.raft.steady_clock import steady_time
from litefs_django.cluster.raft.step_runner import StepRunner, Throttle
from litefs_django.conf.settings import DEFAULT_PRIORITY
from litefs_django.ipc.node_file import boottime_ns
from litefs_django.system.errors import LeaseError

# Seconds between two steps, at most, during an election or another change.
TICK = 0.025
# The same for an idle node. `steady_time` loses time unless it is read regularly.
_IDLE_TICK = 0.15


def now() -> float:
    """Return the seconds of CLOCK_BOOTTIME, the clock of this node's own lease.

    A holder must never stop late, so its clock also counts a suspend. The other nodes must never expire the lease
    early, so their timers use `steady_time`, which ignores jumps. Round trips are measured with `monotonic`.
    """
    return boottime_ns() / 1e9


class LocalMember:
    """This node in the Raft cluster. The caller must await both `run` and `connections.run`.

    - `name`, `nodes`: the name of this node, and all names in NODES
    - `ttl`, `is_synchronous`, `priority`: the settings LEASE_TTL (in seconds), SYNCHRONOUS_MODE and PRIORITY
    - `shortest_ttl`: the least seconds for which this node renews its lease; by default, `ttl`
    - `fixed_primary`: the setting PRIMARY. That node is the only member, and the others only apply its log.
    - `directory`: for the Raft file. Raise LeaseError if that file is not usable.
    - `is_bootstrap`: True for `litefs_run --bootstrap`, which gives up members that are lost

    Three parts do the related jobs. `membership` decides who votes, `placement` moves the leadership to a suitable
    node, and `reports` tells which nodes have the newest data.

    Steps run in the event loop, or in a thread if they may write to the disk. There is no lock: values that several
    threads read are replaced, never changed in place.
    """

    def __init__(
        self,
        name: str,
        nodes: Collection[str],
        *,
        ttl: float,
        directory: Path,
        shortest_ttl: float | None = None,
        is_bootstrap: bool = False,
        is_synchronous: bool = False,
        priority: int = DEFAULT_PRIORITY,
        fixed_primary: str | None = None,
    ) -> None:
        self.name = name
        self.nodes = frozenset(nodes)
        self.fixed_primary = fixed_primary
        self.times = LeaseTimes(ttl)
        self.shortest_times = LeaseTimes(shortest_ttl or ttl)
        # The last hello of each peer. One that differs only in its times does not replace it (`on_times`).
        self.peers: dict[str, Hello] = {}
        # Set these callbacks before `run`. The first follows each change of `state` or `peers`, except a renewal.
        self.on_change: Callable[[], None] = lambda: None  # in any thread
        self.after_step: Callable[[], None] = lambda: None  # in the event loop

        # Values for this node's hello.
        self.own_deadline = 0.0  # the end of this node's last lease, by `now`; set by LeaseService
        self.is_synchronous = is_synchronous
        self._priority = priority
        self._notices: Notices = {}
        self._distances = DistanceMeter(name)

        others = self.nodes - {name}
        self._file = RaftFile(directory)
        self._expiry_timer = ExpiryTimer()
        self._cluster_id_throttle = Throttle()
        self._has_stopped = False
        self._has_primary = False  # for the hello
        self._steps = StepRunner(self._step, may_block=self._may_write_file, after_step=self._finish_step)
        self.connections = NodeConnections(name, others, wake=self._on_messages)
        self._raft = ReplicatedLog(self, others, self._file)

        # The parts come last, because they read the attributes above.
        self.membership: Membership = Membership(self, self._raft, self._file, is_bootstrap=is_bootstrap)
        self.placement = LeaderPlacement(self, self._raft)
        self.reports = DataReports(self, is_bootstrap=is_bootstrap)

    # This node's view of the cluster. Thread-safe.

    @property
    def state(self) -> State:
        """The replicated state, as far as this node has applied it."""
        return self._raft.state

    @property
    def holder(self) -> str | None:
        """Name of the node that holds the lease; None if no node does, or if it has expired by this node's clock."""
        state = self.state
        if state.lease is None:
            return None
        # Without a majority, no command can remove an expired lease from the state.
        has_expired = self._expiry_timer.seconds_left(state, steady_time()) == 0
        return None if has_expired else state.lease.node

    @property
    def has_successor(self) -> bool:
        """True while this node is handing its role to another one."""
        return bool(self._notices.get("successor"))

    @property
    def cluster_id(self) -> str:
        """The cluster's id, or "" if it is not known yet. LiteFS uses it to refuse another cluster's data."""
        return self.state.cluster_id or self._file.record.cluster_id

    @property
    def raft_leader(self) -> str | None:
        """Name of the leader; None if this node knows none or is not connected to it."""
        leader = self._raft.leader
        if leader == self.name or leader in self.peers:
            return leader
        return None

    @property
    def may_win_election(self) -> bool:
        """True if this node has no leader, and a majority has no primary to lose. This replaces Raft's pre-vote.

        While the lease is free, a node that cannot reach the leader may be the only one that can become the primary.
        """
        if self._raft.has_leader:
            return False
        willing = [name for name, hello in self.peers.items() if not hello.has_primary]
        # A new cluster has no members before its first election.
        return not self.member_list.names or self.member_list.has_majority([self.name, *willing])

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def member_list(self) -> MemberList:
        """The newest member list that this node has received."""
        return self.membership.member_list

    @property
    def is_member(self) -> bool:
        return self.name in self.member_list.names

    @property
    def is_voting(self) -> bool:
        return self.membership.is_voting

    def may_get_lease(self, name: str) -> bool:
        """Return True for members, unless their removal has begun."""
        return self.membership.may_get_lease(name)

    def may_succeed(self, name: str) -> bool:
        """Return True if the node can be the next primary. An admin can make any node the next fixed one."""
        return self.fixed_primary is not None or self.may_get_lease(name)

    @property
    def in_sync(self) -> InSync:
        """The newest known record of the nodes that have the data to become the primary.

        Trust it only if there are no `reports.missing_members`. While no node holds the lease, only
        `litefs_promote --accept-data-loss` can change it.
        """
        return self.reports.newest_record

    @property
    def layout(self) -> Layout:
        """The priorities of this node and its peers, and the round trip times between them."""
        is_new_cluster = self.state.grants == 0
        return self._distances.layout(self._priority, self.peers, self.member_list.names, is_new=is_new_cluster)

    @property
    def commit_time(self) -> float:
        """Seconds that a command of this node spends on the network. Add them to each timeout for a command."""
        return self.layout.commit_time(self.name, self.raft_leader or self.name)

    def status(self) -> LeaseStatus:
        """Return this node's view of the cluster, for litefs_status and litefs_check."""
        vote_status = self.membership.vote_status()
        return LeaseStatus(
            leader=self.raft_leader,
            term=self.term,
            members=self.member_list.names,
            reachable=sorted({self.name, *self.peers}),
            left=self._expiry_timer.seconds_left(self.state, steady_time()),
            votes=vote_status.is_voting,
            vote_status=vote_status.text,
            refused=self._raft.transport.disagreements,
            in_sync=None if self.reports.missing_members else self.in_sync,
            state=self.state,
            layout=self.layout,
        )

    # Requests, which the next step carries out. Thread-safe.

    def propose(self, command: Command, on_result: ResultCallback = lambda result: None) -> None:
        """Ask the leader to commit a command. `on_result` is called in any thread, or never.

        A result of None means that the outcome is unknown: the command may still be applied at any later time.
        """
        if self.raft_leader is None or self._has_stopped:
            # PySyncObj would wait for a leader that it cannot reach.
            on_result(None)
            return
        self._raft.propose(command, on_result)
        self.step_soon()

    def tell(self, **fields: Unpack[Notices]) -> None:
        """Set fields of this node's hello, and send it if they have changed. Call this only in the event loop."""
        notices: Notices = {**self._notices, **fields}
        if notices != self._notices:
            self._notices = notices
            self.send_hello_soon()

    def step_soon(self) -> None:
        """Run a step after the caller has returned."""
        self._steps.step_soon()

    def send_hello_soon(self) -> None:
        self._raft.transport.say_hello()
        self.step_soon()

    # Steps.

    async def run(self) -> None:
        """Take part in the cluster until this task is canceled. Raise LeaseError if the process has to be restarted."""
        try:
            await self._steps.run()
        finally:
            self._has_stopped = True

    def _on_messages(self) -> None:
        # Most messages of an idle cluster repeat the last one, and processing them without a step saves CPU time. But
        # a step in a thread takes messages from the same queue.
        if not self._steps.is_in_thread:
            self._raft.transport.process_repetitions()
        if self.connections.received:
            self._steps.step_now()

    def _step(self) -> float:
        """Process messages, commands and timers. Return the seconds until the next step is due."""
        self._raft.transport.process_messages()
        has_primary = self._raft.has_leader and self.state.lease is not None
        if has_primary != self._has_primary:
            self._has_primary = has_primary
            self._raft.transport.say_hello()
        # In a new cluster, each node waits until all others have sent a hello with has_vote_record=False. So send that
        # hello before `tick`, which runs PySyncObj and may set has_vote_record.
        self._raft.transport.send_due_hello()
        self._propose_due_commands()
        self._raft.tick()
        self.membership.forget_stored_list()
        self.membership.drop_change_unless_leader()
        self.membership.log_vote_status()
        self.placement.step()
        return self._seconds_until_due()

    def _finish_step(self) -> None:
        """Send the step's messages. This runs in the event loop, because the sockets are not thread-safe."""
        self.connections.flush()
        self.after_step()

    def _propose_due_commands(self) -> None:
        if self.raft_leader is None:
            return
        if self._raft.is_leader:
            self.membership.advance_change()
        # Each node times the lease by itself. The first Expire frees it, and further ones have no effect.
        expire = self._expiry_timer.expire_command(self.state, steady_time())
        if expire is not None:
            self.propose(expire)
        self.membership.catch_up_if_needed()
        if self._raft.is_leader:
            self._restore_cluster_id()

    def on_state_change(self, previous: State | None) -> None:
        """Handle a state that a command has changed. `previous` is None if it is from the leader's snapshot."""
        self._expiry_timer.observe(self.state, steady_time(), is_restored=previous is None)
        if previous is not None and self.state.only_renews(previous):
            return
        self._store_cluster_id(self.state.cluster_id)
        self.on_change()

    def _seconds_until_due(self) -> float:
        due = min(self._raft.seconds_until_due(), _IDLE_TICK) if self._is_idle() else TICK
        lease_left = self._expiry_timer.seconds_left(self.state, steady_time())
        return min(due, lease_left) if lease_left else due

    def _is_idle(self) -> bool:
        """Return True if no expiry, election, command or change of the members needs frequent steps."""
        if self._expiry_timer.seconds_left(self.state, steady_time()) == 0:
            return False
        if self.placement.is_leaving or self._raft.has_unapplied_entries():
            return False
        awaits_vote = self.is_member and not self.is_voting
        return not awaits_vote and self.raft_leader is not None and not self._is_file_update_pending()

    # The Raft file.

    def _may_write_file(self) -> bool:
        """Return True if the next step may write the Raft file, and must therefore run in a thread.

        A disk that hangs must not stop the event loop, which also carries the replication. So this method has to
        foresee each call of `RaftFile.update` in a step. tests/unit/cluster/raft/simulation.py checks that.
        """
        # A campaign stores a new term and this node's vote.
        may_campaign = self._raft.seconds_until_campaign() < TICK
        return may_campaign or self._is_file_update_pending() or self._raft.transport.may_change_file()

    def _is_file_update_pending(self) -> bool:
        """Return True if a step may write the Raft file even without a campaign or another node's message."""
        record = self._file.record
        if not record.cluster_id or not self.member_list.names or (self.is_member and not record.has_vote_record):
            return True
        if self.fixed_primary is not None:
            return self.membership.has_outdated_list
        if self.membership.wanted_list is not None and self._raft.is_leader:
            return True
        # Each new leader writes the member list again, with its term.
        return record.member_list.term < record.term

    def _store_cluster_id(self, cluster_id: str) -> None:
        """Store the id, because the state is lost when all nodes restart. The id keeps empty nodes from the lease."""
        if cluster_id and not self._file.record.cluster_id:
            self._file.update(cluster_id=cluster_id)

    def _restore_cluster_id(self) -> None:
        """Put the stored id back into a state that has lost it."""
        stored_id = self._file.record.cluster_id
        if stored_id and not self.state.cluster_id and self._cluster_id_throttle.try_attempt():
            self.propose(SetClusterId(cluster_id=stored_id))

    # Hellos. The transport calls these methods within or between steps (MemberCallbacks).

    def hello(self) -> Hello:
        """Return the hello that this node sends now. Hello describes the fields."""
        sent = monotonic()
        return Hello(
            nodes=sorted(self.nodes),
            member_list=self.member_list,
            ttl=self.times.ttl,
            fixed_primary=self.fixed_primary,
            cluster_id=self.cluster_id,
            term=self._file.record.term,
            has_vote_record=self._file.record.has_vote_record,
            is_voting=self.is_voting,
            has_primary=self._has_primary,
            initial_txids=self.reports.initial_txids,
            in_sync=self.reports.stored_record,
            # The primary chooses its standby, the replica that confirms each write, among the nodes with `copies`.
            copies=None if self.reports.declines_standby_role else self.reports.copies,
            is_disk_full=self.reports.is_disk_full,
            is_synchronous=self.is_synchronous,
            lease_left=max(0.0, self.own_deadline - now()),
            priority=self._priority,
            distances=self._distances.measured,
            sent=sent,
            echoes=self._distances.echoes(sent),
            **self._notices,
        )

    def on_hello(self, name: str, hello: Hello) -> None:
        """Process the hello of a node whose settings agree with this one's. That node is a peer from now on."""
        if name == self.fixed_primary and not hello.is_voting and self.state.grants:
            # Only that node had the log. This one cannot be its standby before it has dropped its copy.
            raise LeaseError(f"{name}, the fixed primary, has restarted. Restarting with an empty log.")
        self._store_cluster_id(hello.cluster_id)
        self.on_times(name, hello)
        self.membership.on_hello(name, hello)
        previous = self.peers.get(name)
        self.peers = {**self.peers, name: hello}
        # A node measures a round trip when the time of its hello returns as an echo. The first election needs the
        # results, so answer a peer's first hello and its first echo at once.
        if previous is None or (hello.echoes and not previous.echoes):
            self._raft.transport.say_hello()
        # This comparison ignores times and distances.
        if hello != previous:
            self.on_change()

    def on_times(self, name: str, times: Hello | HelloTimes) -> None:
        """Process the times in a hello. The transport calls only this method if nothing else has changed."""
        lease = self.state.lease
        if lease is not None and lease.node == name:
            # This node's clock may run fast. It must not expire the lease while the holder still uses it.
            self._expiry_timer.postpone(self.state, steady_time(), times.lease_left)
        self._distances.on_hello(name, times, monotonic())

    def on_other_version(self, name: str, hello: Hello) -> None:
        """Process the hello of a node that is refused only for its version (DESIGN.md, "Other versions")."""
        self._store_cluster_id(hello.cluster_id)
        self.membership.learn_from(name, hello)

    def on_refused(self, hello: Hello) -> None:
        """Process the hello of a node that must not connect.

        If that node was restarted with --bootstrap while this one has continued with the old members, there are two
        clusters. This side then stops voting, so that there is no second primary.
        """
        if hello.cluster_id == self.cluster_id and self.member_list.has_ignored_fork(hello.member_list):
            self.membership.stop_voting()

    def on_disconnect(self, name: str) -> None:
        self.peers = {peer: hello for peer, hello in self.peers.items() if peer != name}
        self._distances.on_disconnect(name)
        self.on_change()
