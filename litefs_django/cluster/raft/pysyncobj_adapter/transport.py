"""The transport between PySyncObj and the connections to the other nodes, with guards against PySyncObj's bugs.

Nodes exchange other messages only after a hello with the same settings. All messages are JSON, and are never
unpickled.

Changes to the messages of pysyncobj 0.3.17:

Replication of the log
- A snapshot does not commit anything: the receiver's own log has not been compared yet (syncobj.py:1022).
- Entries that are in the log already are not deleted and added again (syncobj.py:991). The node would not have them
  for a moment, although it has confirmed or applied them.
- A node that refuses a message names the end of its committed log, which is the same on all nodes. PySyncObj goes
  back by one entry per message, and to the end again for each message on its way (syncobj.py:978). On a slow network it
  would never finish.
- An answer has a term, and is ignored in later terms: entries that it confirms may be deleted by then.
- Entries are never split into parts, which PySyncObj would unpickle (syncobj.py:977).

Elections
- A node neither requests nor gives votes before it may vote (timing.VotePermission).
- A node votes only for candidates whose member list is not older than its own.
"""

import logging
from collections.abc import Mapping, Sequence
from time import monotonic
from typing import Any, Final, Protocol

from pysyncobj.node import Node
from pysyncobj.transport import Transport

from litefs_django.cluster.raft.links.connections import Message, NodeConnections
from litefs_django.cluster.raft.links.hello import VERSION, Hello, HelloTimes, disagreement, without_times
from litefs_django.cluster.raft.rules import state as states
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.system.errors import UPGRADE_HINT, LeaseError
from litefs_django.system.json_records import field_values

logger = logging.getLogger(__name__)

APPLIED_STATE_LOST = "The cluster has lost entries that this node has applied. Restarting with an empty log."

# Seconds between two hellos, at most.
KEEPALIVE = 0.25
# A step sends the hello up to this many seconds early. So it travels with a renewal, or the answer to it.
_EARLY_HELLO = 0.04

# Within a term, these messages change only the log.
_LOG_MESSAGES = {"append_entries", "next_node_idx", "apply_command", "apply_command_response"}

# Command, index and term of a log entry.
LogEntry = tuple[str | bytes, int, int]
COMMAND: Final = 0
INDEX: Final = 1
TERM: Final = 2


def _remove_known_entries(message: dict[str, Any], log: Sequence[LogEntry]) -> bool:
    """Remove what the log has already from a leader's message. Return False if the message can be ignored.

    Entries with the same index and term are equal, and so are all entries before them (Raft's log matching property).
    If the log ends with the message's last entry, the message remains as a heartbeat.
    """
    if "prevLogIdx" not in message:
        # The message is a snapshot, which must not commit anything.
        message["commit_index"] = 0
    entries: Sequence[LogEntry] = message.get("entries", ())
    known = 0
    for _, index, term in entries:
        place = index - log[0][INDEX]
        if not 0 <= place < len(log) or log[place][TERM] != term:
            break
        known += 1
    if not known:
        return True
    last_known = entries[known - 1]
    message["prevLogIdx"] = last_known[INDEX]
    message["prevLogTerm"] = last_known[TERM]
    message["entries"] = entries[known:]
    return known < len(entries) or last_known[INDEX] == log[-1][INDEX]


def _lacks_applied_entry(message: Mapping[str, Any], log: Sequence[LogEntry], applied: int) -> bool:
    """Return True if the leader's log has another entry in a place that this node has applied."""
    before: int | None = message.get("prevLogIdx")
    if before is None or not log[0][INDEX] <= before <= applied:
        return False
    entry = log[before - log[0][INDEX]]
    return bool(entry[TERM] != message["prevLogTerm"])


class VotingRules(Protocol):
    """The methods of Membership that the transport calls."""

    def on_wanted_list(self, wanted: MemberList) -> None: ...
    def may_get_lease(self, name: str) -> bool: ...
    def try_to_admit(self) -> bool: ...


class MemberCallbacks(Protocol):
    """The methods of LocalMember that this package calls."""

    name: str
    connections: NodeConnections

    @property
    def membership(self) -> VotingRules: ...

    @property
    def member_list(self) -> MemberList: ...

    @property
    def cluster_id(self) -> str: ...

    @property
    def may_win_election(self) -> bool: ...

    def on_state_change(self, previous: states.State | None) -> None: ...
    def hello(self) -> Hello: ...
    def on_hello(self, name: str, hello: Hello) -> None: ...
    def on_times(self, name: str, times: HelloTimes) -> None: ...
    def on_other_version(self, name: str, hello: Hello) -> None: ...
    def on_refused(self, hello: Hello) -> None: ...
    def on_disconnect(self, name: str) -> None: ...


class LeaseTransport(Transport):
    """Passes messages between PySyncObj and the connections, and handles the hellos. A node's id is its name.

    All methods run within or between Raft's steps, but `say_hello` is thread-safe.
    """

    def __init__(self, sync_obj: Any, self_node: Node, other_nodes: set[Node]) -> None:
        super().__init__(sync_obj, self_node, other_nodes)
        self.greeted: set[Node] = set()  # connected, with a valid hello
        self.refused = 0  # the number of the leader's messages since the last accepted one
        self.heard_at = 0.0  # the `monotonic` time of the last message of any node
        self.leader_heard_at = 0.0  # the same for a leader's message
        self.next_hello = 0.0  # the `monotonic` time at which it is due
        self._sync_obj = sync_obj
        self._owner: MemberCallbacks = sync_obj.owner
        self._nodes = {node.id: node for node in other_nodes}
        self._disagreements: dict[Node, str] = {}  # why a node is refused; "" if it has been accepted since
        self._last_hellos: dict[Node, object] = {}  # the `_hello_content` of each node, for `_try_as_repetition`

    def send(self, node: Node, message: Message) -> bool:
        """Send a message of PySyncObj, with the changes that are listed above. Return False if it is dropped."""
        if node not in self.greeted:
            return False
        if message["type"] == "request_vote":
            if not self._owner.membership.try_to_admit():
                return False
            message["member_list"] = self._owner.member_list.order
        elif message["type"] == "next_node_idx":
            # This is a follower's answer to the leader. With "reset", it refuses the entries.
            message["term"] = self._sync_obj.raftCurrentTerm
            if message["reset"]:
                self.refused += 1
                message["next_node_idx"] = max(self._sync_obj.raftCommitIndex, self._sync_obj.raftLastApplied) + 1
            else:
                self.refused = 0
        self._owner.connections.send(node.id, message)
        return True

    def say_hello(self) -> None:
        """Send a hello to all nodes with the next tick."""
        self.next_hello = 0.0

    def may_change_file(self) -> bool:
        """Return True if a received message may change the term, the vote or the member list."""
        term = self._sync_obj.raftCurrentTerm
        for _, message in self._owner.connections.received:
            if message is None:
                continue
            if message.get("term", term) != term:
                return True
            if message["type"] not in _LOG_MESSAGES and not self._is_hello_with_own_list(message):
                return True
        return False

    def _is_hello_with_own_list(self, message: Message) -> bool:
        theirs = message.get("member_list")
        if message["type"] != "hello" or not isinstance(theirs, dict):
            return False
        return (theirs.get("term"), theirs.get("version")) == self._owner.member_list.order

    def process_repetitions(self) -> None:
        """Process the received messages up to the first one that needs a step."""
        received = self._owner.connections.received
        while received:
            name, message = received[0]
            if message is None:
                return
            if not self._try_as_repetition(self._nodes[name], message):
                return
            received.popleft()

    def process_messages(self) -> None:
        received = self._owner.connections.received
        while received:
            name, message = received.popleft()
            if message is None:
                # A connection to the node was opened or closed.
                self._disagreements.pop(self._nodes[name], None)
                self._on_lost(self._nodes[name])
                self.say_hello()
            elif not self._try_as_repetition(self._nodes[name], message):
                self._on_message(self._nodes[name], message)

    def send_due_hello(self) -> None:
        if monotonic() >= self.next_hello - _EARLY_HELLO:
            self.next_hello = monotonic() + KEEPALIVE
            self._owner.connections.send_to_all(field_values(self._owner.hello()))

    @property
    def disagreements(self) -> dict[str, str]:
        """The problems of refused nodes, by name."""
        return {node.id: problem for node, problem in list(self._disagreements.items()) if problem}

    def _on_lost(self, node: Node) -> None:
        if node in self.greeted:
            self.greeted.discard(node)
            self.refused = 0
            self._onNodeDisconnected(node)
            self._owner.on_disconnect(node.id)

    def _on_message(self, node: Node, message: Message) -> None:
        self.heard_at = monotonic()
        if message["type"] == "hello":
            self._on_hello(node, message)
        elif node in self.greeted and message["type"] == "members":
            self._owner.membership.on_wanted_list(MemberList.read(message))
        elif node in self.greeted and self._screen(node, message):
            self._onMessageReceived(node, message)
            if message["type"] == "next_node_idx" and not message["success"]:
                self._sync_obj.send_heartbeat_soon()

    def _screen(self, node: Node, message: Message) -> bool:
        """Remove the entries that PySyncObj must not get again. Return False if it must not get the message."""
        if message["type"] == "request_vote":
            may_vote = self._owner.membership.try_to_admit()
            return may_vote and tuple(message["member_list"]) >= self._owner.member_list.order
        if message["type"] == "apply_command" and not self._owner.membership.may_get_lease(node.id):
            # A removed node may not have received the new list yet.
            return not isinstance(states.decode(message["command"]), states.Acquire | states.TakeOver)
        if message["type"] == "next_node_idx":
            return bool(message["term"] == self._sync_obj.raftCurrentTerm)
        if message["type"] != "append_entries":
            return True
        if "transmission" in message:
            # This is a part of a split entry, which PySyncObj would unpickle.
            return False
        is_current = message["term"] >= self._sync_obj.raftCurrentTerm
        if is_current and _lacks_applied_entry(message, self._sync_obj.log, self._sync_obj.raftLastApplied):
            raise LeaseError(APPLIED_STATE_LOST)
        if is_current:
            self.leader_heard_at = monotonic()
        return _remove_known_entries(message, self._sync_obj.log)

    def _hello_content(self, message: Message) -> object:
        """Return everything on which the effect of a hello depends, except for its times."""
        return without_times(message), self._owner.cluster_id, self._owner.member_list, self._sync_obj.is_leader

    def _try_as_repetition(self, node: Node, message: Message) -> bool:
        """Process a hello or an answer that only shows that the node is still there. Return False for other ones."""
        if node not in self.greeted:
            return False
        if message["type"] == "hello" and self._hello_content(message) == self._last_hellos.get(node):
            try:
                times = HelloTimes.read(message)
            except ValueError, TypeError:
                # `_on_hello` refuses the node.
                return False
            self._owner.on_times(node.id, times)
            self.heard_at = monotonic()
            return True
        is_confirmation = message["type"] == "next_node_idx" and message["success"]
        if is_confirmation and message["next_node_idx"] - 1 <= self._sync_obj.raftCommitIndex:
            # These entries are committed already.
            self._on_message(node, message)
            return True
        return False

    def _on_hello(self, node: Node, message: Message) -> None:
        """Accept the node as a peer, or refuse it."""
        self._last_hellos[node] = self._hello_content(message)
        hello, problem = self._read_hello(node, message)
        if message.get("version") != VERSION:
            if hello is not None and not problem:
                self._owner.on_other_version(node.id, hello)
            problem = f"{node.id} runs a version of litefs_django that cannot work with this one. {UPGRADE_HINT}"
        self._record_problem(node, problem)
        if problem or hello is None:
            self._on_lost(node)
            if hello is not None:
                self._owner.on_refused(hello)
            return
        self._owner.on_hello(node.id, hello)
        if node not in self.greeted:
            self.greeted.add(node)
            self._onNodeConnected(node)
            self._sync_obj.send_heartbeat_soon()

    def _read_hello(self, node: Node, message: Message) -> tuple[Hello | None, str]:
        """Return the hello if it is readable, and the reason to refuse its node, if any."""
        hello = None
        try:
            hello = Hello.read(message)
            problem = disagreement(self._owner.name, self._owner.hello(), node.id, hello)
        except ValueError, TypeError, LookupError:
            problem = f"{node.id} sent an invalid message. Run the same version of litefs_django on all nodes."
        return hello, problem

    def _record_problem(self, node: Node, problem: str) -> None:
        """Log only a change, because the node repeats its hello."""
        if problem == self._disagreements.get(node, ""):
            return
        self._disagreements[node] = problem
        if problem:
            logger.error("Refused %s: %s", node.id, problem)
        else:
            logger.info("Accepted %s", node.id)
