"""The changes that an admin can request: of the member list, and of the nodes that may become the primary."""

from litefs_django.cluster.raft.lease_status import ChangeResult, ChangeStatus
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules.member_list import MemberList


def add_or_remove(member: LocalMember, *, add: str = "", remove: str = "") -> ChangeResult:
    """Ask the leader to add or remove one node. Repeat the call until the change is done or rejected.

    supervisor/DESIGN.md, "Changing the members", has the rules.
    """
    current = member.member_list
    names = set(current.names)
    if add:
        names.add(add)
    else:
        names.discard(remove)
    if names == set(current.names):
        return _confirm(member, current)

    problem = _problem_of_adding(member, add) if add else _problem_of_removing(member, remove)
    if problem:
        return ChangeResult(ChangeStatus.REJECTED, problem)
    wanted = current.changed(names)
    if problem := _problem_of_connections(member, add, wanted):
        return ChangeResult(ChangeStatus.BLOCKED, problem)
    member.membership.request_list(wanted)
    return ChangeResult(ChangeStatus.PENDING)


def _confirm(member: LocalMember, current: MemberList) -> ChangeResult:
    # Until a majority has stored the list, the next leader may have the former one.
    if not member.membership.is_list_stored:
        return ChangeResult(ChangeStatus.PENDING)
    return ChangeResult(ChangeStatus.DONE, f"The members are {', '.join(current.names)}.")


def _problem_of_adding(member: LocalMember, node: str) -> str:
    # A member can become the primary, so each node needs its address.
    if node not in member.nodes:
        return (
            f'{node!r} is not in LITEFS["NODES"], or litefs_run has not been restarted since. Add it on all machines, '
            "and restart litefs_run on one machine after the other."
        )
    lacking = sorted(name for name, hello in member.peers.items() if name != node and node not in hello.nodes)
    if lacking:
        return (
            f'{node!r} is not in LITEFS["NODES"] on {", ".join(lacking)}, or litefs_run has not been restarted there '
            "since. Add it there and restart litefs_run."
        )
    return ""


def _problem_of_removing(member: LocalMember, node: str) -> str:
    if member.member_list.names == (node,):
        return f"{node} is the only member and cannot be removed."
    # Only a member may hold the lease.
    if member.holder == node:
        return f"{node} is the primary. First make another node the primary: manage.py litefs_promote NODE"
    return ""


def _problem_of_connections(member: LocalMember, added: str, wanted: MemberList) -> str:
    reachable = {member.name, *member.peers}
    if added and added not in reachable:
        return f"{added} is not connected. Start litefs_run there, or see its output for the reason."
    # Without a majority, the primary could not renew its lease, and no further change could undo this one.
    if not wanted.has_majority(reachable):
        missing = ", ".join(sorted(set(wanted.names) - reachable))
        return f"After this change, no majority of the members would be connected. First start or remove {missing}."
    return ""


def accept_data_loss(member: LocalMember) -> ChangeResult:
    """Let this node become the primary, whatever data it has. Repeat the call until it is done or rejected."""
    name = member.name
    holder = member.holder
    if holder == name:
        # This request is a repetition: the first response was lost.
        return ChangeResult(ChangeStatus.DONE)
    if holder is not None:
        problem = f"{holder} is the primary. Run litefs_promote without --accept-data-loss."
        return ChangeResult(ChangeStatus.REJECTED, problem)
    if member.reports.copies is None or not member.may_get_lease(name):
        problem = f"{name} cannot become the primary: its LiteFS is not running, or it is not a member."
        return ChangeResult(ChangeStatus.REJECTED, problem)
    if member.raft_leader is None or member.state.lease is not None:
        problem = "A majority of nodes must be up and connected to each other on RELAY_PORT."
        return ChangeResult(ChangeStatus.BLOCKED, problem)
    member.reports.accept_data_loss()
    return ChangeResult(ChangeStatus.DONE)
