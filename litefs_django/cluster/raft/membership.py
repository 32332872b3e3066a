"""The member list on this node, and this node's permission to vote.

The list names the nodes that vote. It is not in the Raft log, which is only in memory. Each node stores the list in its
Raft file, and sends it with each hello. The newest list wins.

A change adds or removes one node (supervisor/DESIGN.md, "Changing the members"):

1. Any node sends the *wanted* list to the leader (`request_list`).
2. From then on, the leader accepts no request for the lease from a node that is being removed (`may_get_lease`).
3. The leader commits a Barrier, so that the requests which it has accepted before are applied (`advance_change`).
4. The leader stores the wanted list if that is still safe (`_finish_change`).

A fixed primary is the only member. That list comes from the settings, and is never stored or changed. It
replaces a stored one, so that all nodes become members if they elect their primary again.
"""

import logging
from dataclasses import asdict, replace
from functools import partial

from litefs_django.cluster.raft.links.hello import Hello
from litefs_django.cluster.raft.member_protocol import Member
from litefs_django.cluster.raft.pysyncobj_adapter.replicated_log import ReplicatedLog
from litefs_django.cluster.raft.raft_file import RaftFile
from litefs_django.cluster.raft.rules.member_list import NO_MEMBERS, MemberList
from litefs_django.cluster.raft.rules.state import Barrier, CommandResult
from litefs_django.cluster.raft.rules.timing import VotePermission, VoteReason, VoteStatus
from litefs_django.cluster.raft.steady_clock import steady_time
from litefs_django.cluster.raft.step_runner import Throttle

logger = logging.getLogger(__name__)


class Membership:
    """Keeps LocalMember's list. With `is_bootstrap`, members that are not in NODES leave it at once."""

    def __init__(self, member: Member, raft: ReplicatedLog, file: RaftFile, *, is_bootstrap: bool) -> None:
        self.wanted_list: MemberList | None = None
        self._member = member
        self._raft = raft
        self._file = file
        self._fixed_list = MemberList(names=(member.fixed_primary,)) if member.fixed_primary else None
        self._permission = VotePermission(
            member.times,
            member.nodes - {member.name},
            has_vote_record=file.record.has_vote_record,
            is_bootstrap=is_bootstrap,
            is_fixed=self._fixed_list is not None,
            started=steady_time(),
        )
        self._logged_status: VoteStatus | None = None
        self._change_throttle = Throttle()
        self._catch_up_throttle = Throttle()
        if is_bootstrap:
            self._remove_lost_members()
        self._use_list()

    # Thread-safe.

    @property
    def member_list(self) -> MemberList:
        return self._fixed_list or self._file.record.member_list

    @property
    def has_outdated_list(self) -> bool:
        return self._fixed_list is not None and self._file.record.member_list != NO_MEMBERS

    @property
    def is_voting(self) -> bool:
        return self._permission.is_admitted

    def vote_status(self) -> VoteStatus:
        """Return the reason why this node votes or does not."""
        return self._permission.status(steady_time())

    @property
    def awaits_permission(self) -> bool:
        """True while the readiness check has to wait for this node's permission to vote."""
        if self.is_voting or self._member.name not in self.member_list.names:
            return False
        # A lone member votes as soon as another one connects.
        return bool(self._member.peers) or self.vote_status().reason is not VoteReason.NOT_CONNECTED

    def may_get_lease(self, name: str) -> bool:
        """Return True for members, unless their removal has begun."""
        wanted = self.wanted_list
        if wanted is not None and name not in wanted.names:
            return False
        return name in self.member_list.names

    @property
    def is_list_stored(self) -> bool:
        """True if a majority of the members has stored the list that this node has.

        Nodes in a later term do not count: they may have voted for a leader with an older list.
        """
        record = self._file.record
        current = record.member_list
        stored_by = [
            name
            for name, hello in self._member.peers.items()
            if hello.member_list == current and hello.term <= current.term
        ]
        if record.term <= current.term:
            stored_by.append(self._member.name)
        return current.has_majority(stored_by)

    def request_list(self, wanted: MemberList) -> None:
        """Ask the leader to replace the member list. The new list may add or remove one name.

        The request can get lost: repeat it until the list has changed.
        """
        leader = self._member.raft_leader
        if leader == self._member.name:
            self.on_wanted_list(wanted)
        elif leader is not None:
            self._member.connections.send(leader, {"type": "members", **asdict(wanted)})
        self._member.step_soon()

    def on_wanted_list(self, wanted: MemberList) -> None:
        """Receive a `request_list` as the leader."""
        # `_finish_change` compares the object, so a repeated request must not replace it.
        if wanted != self.wanted_list:
            self.wanted_list = wanted

    # The member list. Call these methods in a step.

    def on_hello(self, name: str, hello: Hello) -> None:
        self.learn_from(name, hello)
        if hello.term > self._raft.term and self._raft.is_leader:
            # The other node ignores leaders in lower terms. Only a member would end that, with a campaign.
            self._raft.stop_leading(hello.term)

    def learn_from(self, name: str, hello: Hello) -> None:
        """Record the other node's term, and take its member list if that is newer."""
        self._permission.on_hello(name, hello.term, has_vote_record=hello.has_vote_record)
        if self._fixed_list is None and hello.member_list.order > self.member_list.order:
            # The votes for this node were based on the old list.
            self._raft.stop_leading()
            self._store_list(hello.member_list)

    def forget_stored_list(self) -> None:
        """Remove the list of an earlier election, once a fixed primary leads. A wrong PRIMARY on one node must not."""
        if self.has_outdated_list and self._member.state.lease is not None:
            self._file.update(member_list=NO_MEMBERS)

    def drop_change_unless_leader(self) -> None:
        """Forget the wanted list: `may_get_lease` would go on refusing each node outside of it."""
        if not self._raft.is_leader:
            self.wanted_list = None

    def advance_change(self) -> None:
        """Do the leader's next part of a change, if there is one."""
        if self._fixed_list is not None:
            return
        current = self.member_list
        wanted = self.wanted_list
        if current.term < self._raft.term:
            # With this leader's term, the list wins over those that former leaders may have left on other nodes.
            self._store_list(replace(current, term=self._raft.term))
        elif wanted is not None and self._change_throttle.try_attempt():
            self._member.propose(Barrier(), partial(self._finish_change, wanted))

    def _finish_change(self, wanted: MemberList, barrier: CommandResult | None) -> None:
        if barrier is None or wanted is not self.wanted_list:
            return
        self.wanted_list = None
        if not self._may_change_to(wanted):
            # The node that has asked repeats its request if it still wants the change.
            return
        if self._member.name in wanted.names:
            self._store_list(wanted)
        else:
            # The next leader removes this node.
            self._raft.hand_over()

    def _may_change_to(self, wanted: MemberList) -> bool:
        lease = self._member.state.lease
        if lease is not None and lease.node not in wanted.names:
            return False
        # One change at a time: then the majorities of any two lists in use have a member in common.
        current = self.member_list
        is_next_list = wanted.order == (current.term, current.version + 1)
        return self._raft.is_leader and is_next_list and self.is_list_stored

    def _remove_lost_members(self) -> None:
        """Remove the members that are not in NODES, without a majority (DESIGN.md, "Lost members return")."""
        nodes = self._member.nodes
        current = self._file.record.member_list
        lost = set(current.names) - nodes
        if not lost:
            return
        names = ", ".join(sorted(lost))
        logger.warning('Removing %s from the members, with all data that only they have: not in "NODES"', names)
        survivors = nodes.intersection(current.names)
        self._store_list(current.forked(survivors or nodes))

    def _store_list(self, member_list: MemberList) -> None:
        self._file.update(member_list=member_list)
        self._use_list()
        self._raft.transport.say_hello()

    def _use_list(self) -> None:
        names = self.member_list.names
        # The list is empty until the first start of the cluster.
        if names:
            self._raft.set_members(names)
            self._permission.is_member = self._member.name in names
            self._permission.is_only_member = names == (self._member.name,)

    # The permission to vote, whose rules are in VotePermission. Call these methods in a step.

    def try_to_admit(self) -> bool:
        """Return True if this node may vote and campaign. Prepare the Raft file before its first vote."""
        if not self._permission.try_to_admit(steady_time()):
            return False
        if not self.member_list.names:
            # At the first start of a cluster, all nodes have the same NODES (hello.disagreement).
            self._store_list(MemberList(names=tuple(sorted(self._member.nodes)), version=1))
        if not self._file.record.has_vote_record:
            # Without its Raft file the node may have voted in any term up to the highest of all members.
            self._raft.skip_votes_until(self._permission.term)
            # Store this last: after a crash in between, the next process must not trust the former term and vote.
            self._file.update(has_vote_record=True)
        return True

    def stop_voting(self) -> None:
        """Stop leading and voting until the process restarts (DESIGN.md, "Lost members return")."""
        self._permission.has_met_fork = True
        self._raft.stop_leading()

    def catch_up_if_needed(self) -> None:
        """Propose a Barrier if this node has started without its Raft file (DESIGN.md, "Starting")."""
        if self._permission.needs_catch_up and self._catch_up_throttle.try_attempt():
            self._member.propose(Barrier(), self._on_caught_up)

    def _on_caught_up(self, barrier: CommandResult | None) -> None:
        if barrier is not None:
            self._permission.on_caught_up()

    def log_vote_status(self) -> None:
        """Log why this node votes or does not, if that has changed."""
        if self.is_voting and self._logged_status is not None and self._logged_status.is_voting:
            return
        status = self.vote_status()
        is_about_to_vote = status.reason is VoteReason.NOT_CONNECTED and self._member.peers
        if status != self._logged_status and not is_about_to_vote:
            logger.info(status.text)
            self._logged_status = status
