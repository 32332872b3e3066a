"""The replicated state of the lease, and the commands that change it. Pure and deterministic; no clocks.

Raft applies the same commands in the same order on every node, so all nodes go through the same states. Expiry depends
on time: each node measures it (timing.py) and proposes Expire.

The state replaces the sessions and keys of Consul that LiteFS's client uses (LiteFS v0.5.14, consul/consul.go).

During an upgrade, two releases run side by side. They ignore unknown fields, so new fields need a default. They also
ignore unknown commands: propose a new command only once all members support it (Hello.version).
"""

import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import lru_cache
from typing import Any, get_args

from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync, newest
from litefs_django.system.json_records import field_values, from_json, to_json

VERSION = 1
# Grants whose start is kept, so that a node that was away can find its unreplicated transactions (unreplicated.py).
MAX_STARTS = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldLease:
    """The lease while a node holds it.

    `session` is LiteFS's session id, `node` the holder's name, `value` the JSON with which its LiteFS describes itself,
    `ttl` in seconds. `grant` numbers the grants, so that late commands for an earlier grant of the same session have no
    effect. `renewals` counts the renewals of this grant, and `renewed_for` is the `seconds` of the last one.
    """

    session: str
    node: str
    value: str
    ttl: float
    grant: int
    renewals: int = 0
    renewed_for: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StartPositions:
    """Positions (TXID/checksum) of the new holder's databases when a grant began, by database name.

    `is_confirmed` is True once the holder's standbys have them. Each later primary then continues this history.
    `is_synchronous` is True if the holder has SYNCHRONOUS_MODE. `has_all_acknowledged` is True if it surely began with
    each write that the last primary has acknowledged.
    """

    grant: int
    node: str
    positions: dict[str, str]
    session: str = ""
    is_confirmed: bool = False
    is_synchronous: bool = False
    has_all_acknowledged: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class State:
    """The whole replicated state.

    `cluster_id` is LiteFS's, "" until the first primary has set it. `grants` is the number of grants so far. `starts`
    are the starts of the last MAX_STARTS grants, oldest first. `in_sync` is the record of the nodes that may become the
    primary; a newer one may be on the nodes' disks (LocalMember.in_sync).
    """

    cluster_id: str = ""
    grants: int = 0
    lease: HeldLease | None = None
    starts: tuple[StartPositions, ...] = ()
    in_sync: InSync = NO_RECORD

    @classmethod
    def read(cls, content: Mapping[str, Any]) -> State:
        """Return the state that JSON contains. Raise ValueError, TypeError or LookupError."""
        required = {"lease": content["lease"] or None, "starts": content["starts"]}
        return from_json(cls, {**content, **required})

    def only_renews(self, previous: State) -> bool:
        """Return True if a renewal has led from `previous` to this state."""
        return self.lease is not None and previous.lease is not None and self.lease.renewals > previous.lease.renewals

    def start_of(self, grant: int) -> StartPositions | None:
        return next((start for start in self.starts if start.grant == grant), None)

    def holds(self, session: str, grant: int) -> bool:
        """Return True if this grant of this session holds the lease."""
        return self.lease is not None and (self.lease.session, self.lease.grant) == (session, grant)


@dataclass(frozen=True, slots=True, kw_only=True)
class Acquire:
    """Acquire the free lease.

    `after` is the value of State.grants at which the node saw the lease free: a delayed command has no effect.
    `cluster_id` is the id that this node's LiteFS read last. If it differs from the cluster's, the command has no
    effect: an empty node must not become the primary of a cluster that has data. `in_sync` is the record that allows
    this node to become the primary. `positions` and the two flags are as in StartPositions.
    """

    session: str
    node: str
    value: str
    ttl: float
    after: int
    cluster_id: str
    positions: dict[str, str] = field(default_factory=dict)
    in_sync: InSync = NO_RECORD
    is_synchronous: bool = False
    has_all_acknowledged: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeOver:
    """Move the lease to another node within the same session, under a new grant (LiteFS's handoff)."""

    session: str
    node: str
    value: str
    ttl: float
    grant: int
    positions: dict[str, str] = field(default_factory=dict)
    in_sync: InSync = NO_RECORD
    is_synchronous: bool = False
    has_all_acknowledged: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Renew:
    """Extend the grant to at least `seconds` from now; with 0, to its `ttl`.

    `seconds` is never more than `ttl`. So a node that ignores this field only waits longer.
    """

    session: str
    grant: int
    seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Release:
    """Release the lease. Proposed only once the holder's LiteFS is no longer primary.

    `in_sync` is the record with the positions at which it stopped, if they are known.
    """

    session: str
    grant: int
    in_sync: InSync = NO_RECORD


@dataclass(frozen=True, slots=True, kw_only=True)
class Expire:
    """End a lease that has expired, unless it was renewed since `renewals` was read."""

    session: str
    grant: int
    renewals: int


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateInSync:
    """Replace the record of the in-sync nodes. Proposed by the primary."""

    session: str
    grant: int
    in_sync: InSync


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfirmStart:
    """Set StartPositions.is_confirmed. Proposed by the primary, and still true after its grant has ended."""

    session: str
    grant: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SetClusterId:
    """Set LiteFS's cluster id. It cannot be changed afterwards."""

    cluster_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Barrier:
    """Change nothing. Once it is applied, everything committed before its proposal is applied, too."""


Command = Acquire | TakeOver | Renew | Release | Expire | UpdateInSync | ConfirmStart | SetClusterId | Barrier
_COMMANDS: dict[str, type[Command]] = {kind.__name__: kind for kind in get_args(Command)}


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The state after a command. `is_done` is False if the command had no effect."""

    is_done: bool
    state: State


def encode(command: Command) -> str:
    """Return the command as an entry of the Raft log."""
    return to_json({"version": VERSION, "command": type(command).__name__, **field_values(command)})


@lru_cache(maxsize=4)  # the commands of a renewal repeat
def decode(text: str | bytes) -> Command | None:
    """Return the command; None for text that this release's `encode` could not have returned."""
    try:
        fields = json.loads(text)
        if fields.pop("version") != VERSION:
            return None
        kind = _COMMANDS[fields.pop("command")]
        command = from_json(kind, fields)
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        return None
    return command if _is_typed(command) else None


def is_routine(text: str | bytes) -> bool:
    """Return True for the two commands of a renewal."""
    return isinstance(decode(text), Renew | Barrier)


def _is_typed(command: Command) -> bool:
    """Return True if all fields have valid types, so that applying the command cannot fail."""
    kinds: dict[str, Any] = {
        "after": int,
        "grant": int,
        "has_all_acknowledged": bool,
        "in_sync": dict,
        "is_synchronous": bool,
        "positions": dict,
        "renewals": int,
        "seconds": float,
        "ttl": float,
    }
    fields = asdict(command)
    return (
        all(type(value) is kinds.get(name, str) for name, value in fields.items())
        and 0 < fields.get("ttl", 1.0) < math.inf
        and 0 <= fields.get("seconds", 0.0) < math.inf
        and all(type(position) is str for position in fields.get("positions", {}).values())
    )


def apply(state: State, text: str | bytes) -> CommandResult:
    """Apply an encoded command. Never raises: PySyncObj would apply the command again forever."""
    match decode(text):
        case Acquire() as command if _may_acquire(state, command):
            return CommandResult(True, _granted(replace(state, cluster_id=command.cluster_id), command))
        case TakeOver() as command if state.holds(command.session, command.grant):
            return CommandResult(True, _granted(state, command))
        case Renew() as command if state.lease and state.holds(command.session, command.grant):
            lease = replace(state.lease, renewals=state.lease.renewals + 1, renewed_for=command.seconds)
            return CommandResult(True, replace(state, lease=lease))
        case Release() as command if state.holds(command.session, command.grant):
            return CommandResult(True, _freed(state, command.in_sync))
        case Expire() as command if _may_expire(state, command):
            return CommandResult(True, _freed(state, NO_RECORD))
        case UpdateInSync() as command if _may_update(state, command):
            return CommandResult(True, replace(state, in_sync=command.in_sync))
        case ConfirmStart() as command:
            return CommandResult(True, replace(state, starts=tuple(_confirmed(it, command) for it in state.starts)))
        case SetClusterId() as command if command.cluster_id:
            new = replace(state, cluster_id=state.cluster_id or command.cluster_id)
            return CommandResult(new.cluster_id == command.cluster_id, new)
        case Barrier():
            return CommandResult(True, state)
        case _:
            return CommandResult(False, state)


def _may_acquire(state: State, command: Acquire) -> bool:
    return state.lease is None and command.after == state.grants and state.cluster_id in ("", command.cluster_id)


def _may_expire(state: State, command: Expire) -> bool:
    if state.lease is None or command.renewals != state.lease.renewals:
        return False
    return state.holds(command.session, command.grant)


def _may_update(state: State, command: UpdateInSync) -> bool:
    return command.in_sync.version > state.in_sync.version and state.holds(command.session, command.grant)


def _confirmed(start: StartPositions, command: ConfirmStart) -> StartPositions:
    is_meant = (start.session, start.grant) == (command.session, command.grant)
    return replace(start, is_confirmed=True) if is_meant else start


def _freed(state: State, in_sync: InSync) -> State:
    return replace(state, lease=None, in_sync=newest(in_sync, state.in_sync))


def _granted(state: State, command: Acquire | TakeOver) -> State:
    grant = state.grants + 1
    lease = HeldLease(session=command.session, node=command.node, value=command.value, ttl=command.ttl, grant=grant)
    start = StartPositions(
        grant=grant,
        node=command.node,
        positions=command.positions,
        session=command.session,
        is_synchronous=command.is_synchronous,
        has_all_acknowledged=command.has_all_acknowledged,
    )
    starts = (*state.starts, start)[-MAX_STARTS:]
    in_sync = newest(state.in_sync, command.in_sync).granted(command.node)
    return replace(state, grants=grant, lease=lease, starts=starts, in_sync=in_sync)


def encode_state(state: State) -> str:
    """Return the state as a Raft snapshot."""
    return json.dumps({"version": VERSION, **asdict(state)})


def decode_state(text: str) -> State:
    """Return the state that `encode_state` encoded. Raise ValueError for another version."""
    fields = json.loads(text)
    version = fields.pop("version")
    if version != VERSION:
        raise ValueError(f"snapshot has version {version}, litefs_django supports version {VERSION}")
    return State.read(fields)
