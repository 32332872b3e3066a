"""One step of a change of the member list (../DESIGN.md, "Changing the members")."""

from __future__ import annotations

from litefs_django._litefs.raft.local_member import LocalMember
from litefs_django._litefs.raft.rules.member_list import MemberList


def request(member: LocalMember, *, add: str = "", remove: str = "") -> dict[str, str]:
    """Ask the leader to add or remove one node.

    Return {"done": TEXT} once a majority has stored the new list, {"error": TEXT} if the change is impossible,
    {"waiting": TEXT} while a node is missing, and otherwise {}. Repeat the call until it returns "done" or "error".
    """
    current = member.member_list
    names = set(current.names)
    if add:
        names.add(add)
    else:
        names.discard(remove)
    if names == set(current.names):
        if not member.membership.is_list_stored:
            return {}
        return {"done": f"The members are {', '.join(current.names)}."}

    problem = _problem_of_adding(member, add) if add else _problem_of_removing(member, remove)
    if problem:
        return {"error": problem}
    wanted = current.changed(names)
    if missing := _missing_node(member, add, wanted):
        return {"waiting": missing}
    member.membership.request_list(wanted)
    return {}


def _problem_of_adding(member: LocalMember, node: str) -> str:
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
    if member.holder == node:
        return f"{node} is the primary. First make another node the primary: manage.py litefs_promote NODE"
    return ""


def _missing_node(member: LocalMember, added: str, wanted: MemberList) -> str:
    reachable = {member.name, *member.peers}
    if added and added not in reachable:
        return f"{added} is not connected. Start litefs_run there, or see its output for the reason."
    if not wanted.has_majority(reachable):
        missing = ", ".join(sorted(set(wanted.names) - reachable))
        return f"After this change, no majority of the members would be connected. First start or remove {missing}."
    return ""
