"""Confirmation of the role. With real nodes: tests/faults/test_clock.py."""

import asyncio
from typing import cast

import pytest

from litefs_django.cluster.election import pause_guard
from litefs_django.cluster.election.lease import LeaseService
from litefs_django.cluster.election.pause_guard import PauseGuard
from litefs_django.cluster.raft.links.hello import Hello
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.cluster.raft.rules.state import Expire
from tests.unit.cluster.election.test_lease import DONE, FakeMember, lease, member
from tests.unit.simulated_time import now, runner

__all__ = ["lease", "member", "runner"]  # fixtures

HELLO = cast("Hello", None)


@pytest.fixture(autouse=True)
def _same_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pause_guard, "now", now)


async def start(lease: LeaseService, member: FakeMember, *others: str) -> PauseGuard:
    """Make this node the primary, connected to all members."""
    assert await lease.acquire("s1", "") is DONE
    member.member_list = MemberList(names=("web1", *others))
    member.peers = dict.fromkeys(others, HELLO)
    check = PauseGuard(cast("LocalMember", member), lease)
    check.on_change()
    assert check.is_confirmed
    return check


async def disconnect(check: PauseGuard, member: FakeMember, *left: str) -> None:
    """End the connections to all members except `left`, and leave commands without an answer."""
    member.peers, member.is_cut_off = dict.fromkeys(left, HELLO), True
    await asyncio.sleep(0.1)
    check.on_change()


async def test_renews_the_lease_after_all_others_have_disconnected(lease: LeaseService, member: FakeMember) -> None:
    check = await start(lease, member, "web2", "web3")
    await disconnect(check, member)
    assert not check.is_confirmed
    await asyncio.sleep(0.2)
    assert not check.is_confirmed
    member.heal()
    await asyncio.sleep(0.5)
    assert check.is_confirmed


async def test_lost_role(lease: LeaseService, member: FakeMember) -> None:
    check = await start(lease, member, "web2", "web3")
    await disconnect(check, member)
    assert not check.is_confirmed
    assert member.state.lease is not None
    member.apply(Expire(session="s1", grant=1, renewals=member.state.lease.renewals))
    assert member.published[-1] == 0
    assert check.is_confirmed, "there is nothing to confirm"


async def test_a_lost_role_is_unconfirmed_until_its_deadline_is_cleared(
    lease: LeaseService, member: FakeMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The heartbeat can run between the Raft step and `on_change`. A waiting commit would then be acknowledged."""
    check = await start(lease, member, "web2", "web3")
    await disconnect(check, member)
    assert member.state.lease is not None
    monkeypatch.setattr(member, "on_change", lambda: None)
    member.apply(Expire(session="s1", grant=1, renewals=member.state.lease.renewals))
    assert member.published[-1] > 0
    assert not check.is_confirmed
    lease.on_change()
    assert check.is_confirmed


@pytest.mark.parametrize("others", [(), ("web2",), ("web2", "web3")])
async def test_a_minority_that_disconnects_has_no_effect(
    lease: LeaseService, member: FakeMember, others: tuple[str, ...]
) -> None:
    check = await start(lease, member, *others)
    await disconnect(check, member, *others[1:])
    assert check.is_confirmed
