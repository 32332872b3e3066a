"""PySyncObj 0.3.17 with the guards that the lease needs (DESIGN.md, "PySyncObj").

The private names of PySyncObj are those of 0.3.17, which setup.cfg pins and test_pysyncobj.py checks.

There are two clocks. Each time that is stored in PySyncObj is a `steady_time`, which ignores jumps. The times of this
module and of the transport are `monotonic`, which also shows for how long the process was stopped.
"""

import _socket
import json
import math
import socket
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from time import monotonic

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, syncobj
from pysyncobj.config import SERIALIZER_STATE
from pysyncobj.journal import MemoryJournal
from pysyncobj.node import Node
from pysyncobj.syncobj import _RAFT_STATE

from litefs_django.cluster.raft.links.connections import MAX_MESSAGE_SIZE
from litefs_django.cluster.raft.pysyncobj_adapter.transport import (
    APPLIED_STATE_LOST,
    COMMAND,
    INDEX,
    KEEPALIVE,
    LeaseTransport,
    LogEntry,
    MemberCallbacks,
)
from litefs_django.cluster.raft.raft_file import RaftFile
from litefs_django.cluster.raft.rules import state as states
from litefs_django.cluster.raft.rules.state import Command, CommandResult, State
from litefs_django.cluster.raft.rules.timing import STALL_TIMEOUT, StallDetector
from litefs_django.cluster.raft.steady_clock import steady_time
from litefs_django.system.errors import LeaseError

# PySyncObj replaces this function by one for Windows, on every system.
socket.inet_ntop = _socket.inet_ntop
# With PySyncObj's own clock, a leader would take a clock jump for silence of the other nodes, and step down.
syncobj.monotonicTime = steady_time
# The event loop waits for events, so PySyncObj needs no pipe that wakes it.
syncobj.PIPE_NOTIFIER_ENABLED = False

# Seconds without a leader until a node campaigns: at least, and at most.
ELECTION_TIMEOUT = (0.3, 0.6)
# Seconds without a heartbeat until a leader counts as lost. So a pause of half a second causes no election.
LEADER_SILENCE = 0.65
# Round trips that are added to ELECTION_TIMEOUT: TCP needs two to replace a lost packet, and may lose that one, too.
_ROUND_TRIPS = 5
# The same without a leader. An election needs one round trip for the votes, and half of one to announce the winner.
_ELECTION_TRIPS = 2
# Seconds between two messages of an idle leader. The renewals of the default lease are more frequent, and replace them.
_HEARTBEAT = 0.3
# Seconds without an answer from a majority, after which a leader gives up.
_LEADER_FALLBACK = LEADER_SILENCE + ELECTION_TIMEOUT[0]
# Seconds from the first message after a silence until a campaign that was due.
_CAMPAIGN_DELAY = 0.075
# Entries of the log from which a snapshot replaces them. A restarted node applies each one.
_MAX_LOG = 500
# Seconds without even a hello, after which a node would receive no votes either.
_DEAF_AFTER = KEEPALIVE + 0.05
# Bytes of log entries per message, with room for JSON. PySyncObj splits longer entries, but members reject the parts.
MAX_ENTRIES_SIZE = MAX_MESSAGE_SIZE // 4
# Consecutive messages of a leader that a node may refuse. The leader answers each refusal at once.
MAX_REFUSALS = 100

# Takes the result of a command; None if the outcome is unknown.
ResultCallback = Callable[[CommandResult | None], None]


class Snapshot:
    """The last snapshot of the state, with the last two entries that it contains.

    PySyncObj's own Serializer would unpickle the leader's snapshots.
    """

    def __init__(self, raft: ReplicatedLog) -> None:
        self._raft = raft
        self._text = ""
        self._last_index: int | None = None  # of a snapshot that PySyncObj has not asked for yet

    def serialize(self, data: tuple[object, LogEntry, LogEntry, object], last_index: int) -> None:
        _, last, previous, _ = data
        state = states.encode_state(self._raft.state)
        self._text = json.dumps({"state": state, "entries": [previous, last]}, default=bytes.decode)
        self._last_index = last_index

    def checkSerializing(self) -> tuple[int, int | None]:  # noqa: N802
        last_index = self._last_index
        self._last_index = None
        if last_index is None:
            return SERIALIZER_STATE.NOT_SERIALIZING, None
        return SERIALIZER_STATE.SUCCESS, last_index

    def getTransmissionData(self, node: Node) -> tuple[str, bool, bool]:  # noqa: N802
        return self._text, True, True  # the first part, and the last one

    def setTransmissionData(self, data: tuple[str, bool, bool]) -> bool:  # noqa: N802
        self._text = data[0]
        return True

    def cancelTransmisstion(self, node: Node) -> None:  # noqa: N802
        pass

    def load(self) -> tuple[State, list[LogEntry]]:
        """Return the state and the entries. Raise LeaseError if the snapshot is unreadable."""
        try:
            content = json.loads(self._text)
            state = states.decode_state(content["state"])
            entries: list[LogEntry] = [
                (str(command), int(index), int(term)) for command, index, term in content["entries"]
            ]
        except (ValueError, TypeError, LookupError, AttributeError) as error:
            raise LeaseError(
                "Cannot read the leader's snapshot. Run the same version of litefs_django on all nodes."
            ) from error
        self._last_index = None
        return state, entries


class Journal(MemoryJournal):
    """The Raft log in memory. Term and vote are stored in the Raft file before they take effect."""

    def __init__(self, file: RaftFile, sync_obj: SyncObj) -> None:
        super().__init__()
        self._file = file
        self._sync_obj = sync_obj
        super().setCurrentTerm(file.record.term, file.record.vote)

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802
        self._file.update(term=term, vote=voted_for)
        super().setCurrentTerm(term, voted_for)

    def deleteEntriesFrom(self, first: int) -> None:  # noqa: N802
        """Delete the entries from this place on. Raise LeaseError if this node has applied one of them."""
        if self[first][INDEX] <= self._sync_obj.raftLastApplied:
            raise LeaseError(APPLIED_STATE_LOST)
        super().deleteEntriesFrom(first)


class _NoPoller:
    """Saves a system call in each tick: PySyncObj has no sockets."""

    def poll(self, timeout: float) -> None:
        pass


class ReplicatedLog(SyncObj):
    """One member of the Raft cluster. `owner` decides when it may vote."""

    # SyncObj.__init__ sets these.
    _SyncObj__raftElectionDeadline: float  # of the next campaign
    _SyncObj__newAppendEntriesTime: float  # of the leader's next heartbeat
    _SyncObj__transferInProgress: bool  # the next campaign is planned, and heartbeats do not postpone it

    def __init__(self, owner: MemberCallbacks, peers: Iterable[str], file: RaftFile) -> None:
        # SyncObj.__init__ needs `owner` for the transport. It also reads each property, and `log` needs the journal.
        self.owner = owner
        self.state = State()  # as far as this node has applied the log
        self._journal = Journal(file, self)
        self._snapshot = Snapshot(self)
        self._ticked_at = monotonic()
        self._stall_detector = StallDetector(STALL_TIMEOUT)
        self._conf = SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=ELECTION_TIMEOUT[0] / 4,
            raftMinTimeout=ELECTION_TIMEOUT[0],
            raftMaxTimeout=ELECTION_TIMEOUT[1],
            leaderFallbackTimeout=_LEADER_FALLBACK,
            logCompactionMinEntries=_MAX_LOG,
            appendEntriesUseBatch=False,
            appendEntriesBatchSizeBytes=MAX_ENTRIES_SIZE,
            commandsWaitLeader=False,
            useFork=False,
        )
        super().__init__(owner.name, list(peers), self._conf, nodeClass=Node, transportClass=LeaseTransport)
        self._replace_parts(file)
        # SyncObj.__init__ refuses such rare heartbeats. But here, the election timeout begins after LEADER_SILENCE.
        self._conf.appendEntriesPeriod = _HEARTBEAT

    def _replace_parts(self, file: RaftFile) -> None:
        """Replace what SyncObj.__init__ has created, and has no argument for. Call this before the first tick."""
        self._poller = _NoPoller()
        self._SyncObj__serializer = self._snapshot
        # PySyncObj looks up each member here, but has no entry for one that `set_members` adds while this node leads.
        self._SyncObj__raftMatchIndex: dict[Node, int] = defaultdict(int)
        self._SyncObj__lastResponseTime: dict[Node, float] = defaultdict(float)
        # PySyncObj's log must never be empty, so copy its first entry before the journal replaces it.
        self._journal.add(*self._SyncObj__raftLog[0])
        self._SyncObj__raftLog: Sequence[LogEntry] = self._journal
        # PySyncObj has read the term and the vote from its own, new log. Without them, this node could vote twice.
        self._SyncObj__raftCurrentTerm = file.record.term
        self._SyncObj__votedForNodeId = file.record.vote

    @property
    def transport(self) -> LeaseTransport:
        transport: LeaseTransport = self._SyncObj__transport
        return transport

    @property
    def log(self) -> Journal:
        return self._journal

    @property
    def term(self) -> int:
        return int(self.raftCurrentTerm)

    @property
    def leader(self) -> str | None:
        """Name of the last known leader, which may be disconnected."""
        return getattr(self._getLeader(), "id", None)

    @property
    def is_leader(self) -> bool:
        return bool(self._isLeader())

    @property
    def has_leader(self) -> bool:
        """True if this node leads, or is connected to a leader that has recently sent a message."""
        is_connected = self._getLeader() in self.transport.greeted
        return self.is_leader or (is_connected and monotonic() < self.transport.leader_heard_at + LEADER_SILENCE)

    def has_unapplied_entries(self) -> bool:
        """Return True if the log has entries that this node should soon apply. The last renewal's Barrier can wait."""
        command, index, _ = self._journal[-1]
        unapplied: int = index - self.raftLastApplied
        return unapplied > 1 or (unapplied == 1 and not states.is_routine(command))

    def _entry(self, index: int) -> LogEntry:
        entry: LogEntry = self._journal[index - self._journal[0][INDEX]]
        return entry

    def seconds_until_campaign(self) -> float:
        return math.inf if self._isLeader() else self._SyncObj__raftElectionDeadline - steady_time()

    def seconds_until_due(self) -> float:
        """Return the seconds until the next hello, heartbeat or campaign, or until the leader counts as silent."""
        hello_due = self.transport.next_hello
        if self.has_leader and not self.is_leader:
            hello_due = min(hello_due, self.transport.leader_heard_at + LEADER_SILENCE)
        due = self._SyncObj__newAppendEntriesTime if self._isLeader() else self._SyncObj__raftElectionDeadline
        return min(due - steady_time(), hello_due - monotonic())

    def propose(self, command: Command, on_result: ResultCallback) -> None:
        """Propose a command with the next tick. Thread-safe."""

        def on_applied(result: CommandResult | None, error: int) -> None:
            on_result(result if error == FAIL_REASON.SUCCESS else None)

        self._applyCommand(states.encode(command), on_applied)

    def set_members(self, names: Collection[str]) -> None:
        """Set the nodes that vote. The others only replicate the log."""
        # A member that is not in this node's NODES is never connected, but counts for the majority.
        members = {Node(name) for name in names if name != self.selfNode.id}
        self._SyncObj__readonlyNodes = (self.otherNodes | self.readonlyNodes) - members
        self._SyncObj__otherNodes = members

    def set_distances(self, to_leader: float | None, farthest: float) -> None:
        """Extend the timeouts by these round trips, in seconds. So a near node campaigns before a far one.

        `to_leader` is None without a leader, and `farthest` is the longest round trip to a member.
        """
        extra = _ELECTION_TRIPS * farthest if to_leader is None else _ROUND_TRIPS * to_leader
        self._conf.raftMinTimeout = ELECTION_TIMEOUT[0] + extra
        self._conf.raftMaxTimeout = ELECTION_TIMEOUT[1] + extra
        self._conf.leaderFallbackTimeout = _LEADER_FALLBACK + _ROUND_TRIPS * farthest

    def stop_leading(self, term: int = 0) -> None:
        """End this node's leadership or campaign. Continue in `term`, if that is higher."""
        if self._isLeader():
            self._SyncObj__raftLeader = None
        self._SyncObj__raftState = _RAFT_STATE.FOLLOWER
        if term > self._SyncObj__raftCurrentTerm:
            self._SyncObj__setCurrentTerm(term, None)

    def skip_votes_until(self, term: int) -> None:
        """Never vote in terms up to this one."""
        term = max(term, self._SyncObj__raftCurrentTerm)
        if term:
            # PySyncObj takes any name as a vote that was given in this term.
            self._SyncObj__setCurrentTerm(term, "nobody")

    hand_over = SyncObj.transferLeadership

    def take_over(self) -> None:
        """Campaign with the next tick, as if the leader had handed over to this node."""
        self._SyncObj__raftElectionDeadline = 0.0
        self._SyncObj__transferInProgress = True

    def send_heartbeat_soon(self) -> None:
        """Let a leader send with the next tick: a node lacks entries."""
        self._SyncObj__newAppendEntriesTime = 0.0

    def tick(self) -> None:
        """Process commands and timers. Raise LeaseError for a state that PySyncObj would never leave."""
        self._onTick()
        applied = self.raftLastApplied
        if self._stall_detector.is_stalled(applied, monotonic(), is_due=applied < self.raftCommitIndex):
            raise LeaseError("Committed Raft entries are not being applied. Restarting.")
        if self.transport.refused > MAX_REFUSALS:
            raise LeaseError("The leader's log does not match this node's. Restarting with an empty log.")

    def _SyncObj__doApplyCommand(self, command: str | bytes) -> CommandResult:  # noqa: N802
        """Apply an entry of the log. PySyncObj would unpickle it."""
        result = states.apply(self.state, command)
        if result.state != self.state:
            previous = self.state
            self.state = result.state
            self.owner.on_state_change(previous)
        return result

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        """Return True if the leader must announce the commit now. That would double the messages of each renewal.

        Only the node that has proposed a Renew or a Barrier waits for it. Others learn of it with the next message.
        """
        applied = self.raftLastApplied
        is_own_routine = all(
            index in self._SyncObj__commandsWaitingCommit and states.is_routine(self._entry(index)[COMMAND])
            for index in range(applied + 1, self.raftCommitIndex + 1)
        )
        has_applied: bool = super()._SyncObj__applyLogEntries()
        return has_applied and not is_own_routine

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        """Restore the leader's snapshot. PySyncObj would unpickle it, and confirm an unreadable one."""
        self.state, entries = self._snapshot.load()
        self.owner.on_state_change(None)
        self._journal.clear()
        for entry in entries:
            self._journal.add(*entry)
        self._SyncObj__raftLastApplied = entries[-1][INDEX]

    def _onTick(self, timeToWait: float = 0.0) -> None:  # noqa: N802, N803
        self._postpone_hopeless_campaign()
        super()._onTick(timeToWait)
        self.transport.send_due_hello()

    def _postpone_hopeless_campaign(self) -> None:
        """Postpone the next campaign while this node has no chance to win: a needless campaign deposes the leader."""
        now = monotonic()
        # After a stop of this process, the leader's heartbeats may not have been read yet.
        was_stopped = now > self._ticked_at + ELECTION_TIMEOUT[0]
        self._ticked_at = now
        is_alone = self.otherNodes and self.otherNodes.isdisjoint(self.transport.greeted)
        is_admitted = False
        if not was_stopped and not is_alone:
            is_admitted = self.owner.membership.try_to_admit()
        if not is_admitted or not (self._SyncObj__transferInProgress or self.owner.may_win_election):
            self._SyncObj__raftElectionDeadline = steady_time() + self._SyncObj__generateRaftTimeout()
            # During a transfer of the leadership, this node would ignore the next leader's heartbeats.
            self._SyncObj__transferInProgress = False
        elif self.otherNodes and now > self.transport.heard_at + _DEAF_AFTER:
            # This node receives nothing. Keep the deadline just ahead, so that it can campaign soon after a message.
            soon = steady_time() + _CAMPAIGN_DELAY
            self._SyncObj__raftElectionDeadline = max(self._SyncObj__raftElectionDeadline, soon)
