"""The attributes of LocalMember that its parts use. The parts cannot import that class, because it imports them."""

from typing import Protocol

from litefs_django.cluster.raft.links.connections import NodeConnections
from litefs_django.cluster.raft.links.hello import Hello
from litefs_django.cluster.raft.pysyncobj_adapter.replicated_log import ResultCallback
from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.cluster.raft.rules.state import Command, State
from litefs_django.cluster.raft.rules.timing import LeaseTimes


class Member(Protocol):
    name: str
    nodes: frozenset[str]
    fixed_primary: str | None
    times: LeaseTimes
    peers: dict[str, Hello]
    connections: NodeConnections

    @property
    def state(self) -> State: ...

    @property
    def holder(self) -> str | None: ...

    @property
    def raft_leader(self) -> str | None: ...

    @property
    def is_voting(self) -> bool: ...

    @property
    def member_list(self) -> MemberList: ...

    @property
    def layout(self) -> Layout: ...

    @property
    def in_sync(self) -> InSync: ...

    def propose(self, command: Command, on_result: ResultCallback) -> None: ...
    def step_soon(self) -> None: ...
