"""The message with which nodes greet each other, and the settings that they must agree on."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypedDict

from litefs_django.cluster.raft.links.cluster_token import ClusterToken
from litefs_django.cluster.raft.links.connections import Message
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.conf.settings import DEFAULT_PRIORITY
from litefs_django.litefs.positions import Txids
from litefs_django.system.json_records import from_json

# The wire version: of all messages between nodes. Nodes of different versions refuse each other.
VERSION = 4
# `Hello.grants` of a node that has not announced its positions yet.
NOT_ANNOUNCED = -1


class HelloTimes(NamedTuple):
    """The fields that differ between the hellos of an idle node."""

    lease_left: float
    sent: float | None
    echoes: Mapping[str, float]

    @classmethod
    def read(cls, message: Message) -> HelloTimes:
        """Return the times in a hello's message. Raise ValueError or TypeError."""
        sent = message.get("sent")
        return cls(
            lease_left=float(message.get("lease_left", 0.0)),
            sent=None if sent is None else float(sent),
            echoes=_read_seconds(message.get("echoes", {})),
        )


class Notices(TypedDict, total=False):
    """The fields of `Hello` that other parts of the lease process set."""

    positions: Txids | None
    grants: int
    is_allowed: bool
    unawaited: tuple[str, ...]
    awaited: tuple[str, ...]
    successor: str
    waits_for_readers: bool
    lacks_data: bool
    cluster_token: ClusterToken


def _read_seconds(content: Any) -> dict[str, float]:
    return {name: float(value) for name, value in dict(content).items()}


def without_times(message: Message) -> Message:
    """Return the part of a hello's message that an idle node repeats."""
    return {**message, "lease_left": None, "sent": None, "echoes": bool(message.get("echoes"))}


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """A node's settings and state, which it sends to all others."""

    nodes: Sequence[str]  # the names in NODES
    member_list: MemberList
    ttl: float  # LEASE_TTL, in seconds
    fixed_primary: str | None = None  # PRIMARY
    cluster_id: str
    term: int  # from the Raft file
    has_vote_record: bool  # False if that file may be lost
    is_voting: bool = True  # False until the node may vote and campaign
    has_primary: bool = False  # True while the lease is held, and it leads or receives a leader's heartbeats
    positions: Txids | None = None  # of its databases, for the election; None if its LiteFS does not answer
    grants: int = NOT_ANNOUNCED  # State.grants when `positions` were read, which shows if they are outdated
    initial_txids: Txids = field(default_factory=dict)  # of its databases, when its lease process started
    in_sync: InSync = NO_RECORD  # the newest record that it has stored
    # The positions ("TXID/checksum") of its databases, about once per second. None for a node that cannot become the
    # primary, or leaves that to another one (DataReports.declines_standby_role). They can be stale if its LiteFS is
    # silent (InSyncTracker._report_copies).
    copies: Mapping[str, str] | None = None
    is_synchronous: bool = False  # True if it needs confirmations while it is the primary (standby/receipts.py)
    unawaited: tuple[str, ...] = ()  # the replicas whose confirmations it does not wait for
    awaited: tuple[str, ...] = ()  # the replicas for which its commits wait, because it has too few standbys
    successor: str = ""  # the node to which it is handing its role, while its commits are blocked
    waits_for_readers: bool = False  # True if its LiteFS can do nothing until the reads on its machine have ended
    lacks_data: bool = False  # True if it has found that it may not take the free lease with its data
    cluster_token: ClusterToken | None = None  # shows the backup that the cluster has not stopped
    is_disk_full: bool = False  # True if it has no space for transactions
    lease_left: float = field(default=0.0, compare=False)  # seconds until the deadline of its last lease
    is_allowed: bool = False  # True if it may take the free lease with its `positions`
    priority: int = DEFAULT_PRIORITY  # its PRIORITY
    # The seconds of a round trip to each node. `sent` and `echoes` measure them (distances.py).
    distances: Mapping[str, float] = field(default_factory=dict, compare=False)
    sent: float | None = field(default=None, compare=False)
    echoes: Mapping[str, float] = field(default_factory=dict, compare=False)
    version: int = VERSION
    oldest_version: int = VERSION  # nodes of the versions 1 and 2 refuse a hello only for this field
    type: str = field(default="hello", init=False)

    @classmethod
    def read(cls, message: Message) -> Hello:
        """Return the hello in a message. Raise ValueError, TypeError or LookupError."""
        content = {**message, **HelloTimes.read(message)._asdict()}
        content["distances"] = _read_seconds(content.get("distances", {}))
        content["priority"] = int(content.get("priority", DEFAULT_PRIORITY))
        return from_json(cls, content)


def disagreement(this: str, ours: Hello, other: str, theirs: Hello) -> str:
    """Return why the nodes `this` and `other` must not connect, and the fix; "" if they may."""
    if theirs.ttl != ours.ttl:
        return (
            f'LITEFS["LEASE_TTL"] is {theirs.ttl:g} s on {other}, but {ours.ttl:g} s on {this}. '
            "Set the same value on all nodes."
        )
    if theirs.fixed_primary != ours.fixed_primary:
        there, here = (repr(hello.fixed_primary) if hello.fixed_primary else "not set" for hello in (theirs, ours))
        return f'LITEFS["PRIMARY"] is {there} on {other}, but {here} on {this}. Set the same value on all nodes.'
    if theirs.cluster_id and ours.cluster_id and theirs.cluster_id != ours.cluster_id:
        return (
            f"{other} belongs to the LiteFS cluster {theirs.cluster_id}, but {this} to {ours.cluster_id}. "
            "Use different SECRETs, or empty the DATA_PATH of one of the two."
        )
    if theirs.member_list.has_ignored_fork(ours.member_list):
        return _describe_fork(lost=other, survivor=this, forked_list=ours.member_list)
    if ours.member_list.has_ignored_fork(theirs.member_list):
        return _describe_fork(lost=this, survivor=other, forked_list=theirs.member_list)
    # At the first start, NODES becomes the member list.
    if not theirs.member_list.names and not ours.member_list.names:
        if only_here := set(ours.nodes) - set(theirs.nodes):
            return _describe_missing_nodes(only_here, listed_on=this, missing_on=other)
        if only_there := set(theirs.nodes) - set(ours.nodes):
            return _describe_missing_nodes(only_there, listed_on=other, missing_on=this)
    return ""


def _describe_fork(*, lost: str, survivor: str, forked_list: MemberList) -> str:
    if lost in forked_list.names:
        return f"{survivor} has started with --bootstrap, but {lost} has not. Restart {lost} with it, too."
    return (
        f"{lost} has continued with the old members, but {survivor} was restarted without them, so their data "
        f"differs. To keep the data of {survivor}, stop {lost} and the other nodes that were given up. Move "
        "their DATA_PATH away before you start them again."
    )


def _describe_missing_nodes(names: set[str], *, listed_on: str, missing_on: str) -> str:
    return (
        f'LITEFS["NODES"] contains {", ".join(sorted(names))} on {listed_on}, but not on {missing_on}. '
        "Set the same NODES on all nodes for the first start."
    )
