"""Propose Raft commands from the event loop, and wait for their results."""

import asyncio
from functools import partial

from litefs_django.cluster.raft.local_member import LocalMember, now
from litefs_django.cluster.raft.rules.state import Acquire, Barrier, Command, CommandResult, Renew, TakeOver
from litefs_django.cluster.raft.rules.timing import ANSWER
from litefs_django.system.event_loop import call_in_loop

# Seconds between two checks for a leader.
_PAUSE = 0.01


async def wait_for_leader(member: LocalMember, timeout: float = ANSWER / 2) -> None:
    """Delay the answer while there is no leader: LiteFS retries at once and logs each failure."""
    until = now() + timeout
    while member.raft_leader is None and now() < until:
        await asyncio.sleep(_PAUSE)


async def take_leadership(member: LocalMember, timeout: float, *, is_optional: bool) -> None:
    """Try to make this node the leader. Call this between its commands: it needs a complete log to win."""
    if not member.placement.lead(is_optional=is_optional):
        return
    until = now() + timeout
    while member.raft_leader != member.name and now() < until:
        await asyncio.sleep(_PAUSE)


async def hand_over_leadership(member: LocalMember) -> None:
    """Let another member lead before this one stops. An election afterwards could take too long for a renewal."""
    if member.raft_leader != member.name:
        return
    member.placement.leave()
    until = now() + ANSWER / 2
    while member.placement.next_leader and member.raft_leader not in member.peers and now() < until:
        await asyncio.sleep(_PAUSE)


async def propose(member: LocalMember, command: Command, until: float) -> CommandResult | None:
    """Propose a command, and return its result; None if it is unknown at `until`."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[CommandResult | None] = loop.create_future()

    def settle(result: CommandResult | None) -> None:
        if not future.done():
            future.set_result(result)

    member.propose(command, lambda result: call_in_loop(loop, partial(settle, result)))
    try:
        return await asyncio.wait_for(future, until - now())
    except TimeoutError:
        return None


async def propose_and_confirm(
    member: LocalMember, command: Acquire | TakeOver | Renew, until: float
) -> CommandResult | None:
    """Propose a command, and check with a Barrier that its result is still valid (election/DESIGN.md, invariant 3)."""
    result = await propose(member, command, until)
    if result is None or not result.is_done or result.state.lease is None:
        return result
    barrier = await propose(member, Barrier(), until)
    if barrier is None or now() > until:
        return None
    if barrier.state.holds(command.session, result.state.lease.grant):
        return result
    return CommandResult(False, barrier.state)


async def catch_up(member: LocalMember, timeout: float = ANSWER / 2) -> CommandResult | None:
    """Apply everything committed so far; None if that fails, or if there is no leader for `timeout` seconds."""
    await wait_for_leader(member, timeout)
    return await propose(member, Barrier(), now() + ANSWER / 2 + member.commit_time)
