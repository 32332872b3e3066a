"""The lease when Raft does not answer. The Raft member is fake: a real one cannot be stopped at such moments."""

import asyncio
import errno
import json
import threading
from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock, Mock, call

import pytest

from litefs_django.cluster.election import candidacy
from litefs_django.cluster.election import lease as lease_module
from litefs_django.cluster.election.candidacy import Candidacy
from litefs_django.cluster.election.consul_api import ConsulApi
from litefs_django.cluster.election.http_server import Request
from litefs_django.cluster.election.lease import LeaseOutcome, LeaseService
from litefs_django.cluster.raft import proposals
from litefs_django.cluster.raft.links.hello import NOT_ANNOUNCED, Hello
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules import state as states
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync, Receipt
from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.cluster.raft.rules.state import Acquire, Barrier, Command, CommandResult, Release, State
from litefs_django.cluster.raft.rules.timing import LeaseTimes, RenewalLength
from litefs_django.cluster.standby.receipts import ReceiptSender
from litefs_django.litefs.positions import Position, Txids, format_positions
from tests.unit.cluster.election.test_candidacy import hello
from tests.unit.simulated_time import JumpingLoop, now, runner

__all__ = ["runner"]  # a fixture

TTL = 1.5
DONE, REFUSED, UNKNOWN = LeaseOutcome.DONE, LeaseOutcome.REFUSED, LeaseOutcome.UNKNOWN


class FakeMember:
    """Applies commands at once. While it is cut off, they wait, and there are no results."""

    def __init__(self) -> None:
        self.name = "web1"
        self.nodes = frozenset({"web1", "web2"})
        self.fixed_primary: str | None = None
        self.times = self.shortest_times = LeaseTimes(TTL)
        self.placement = Mock(lead=Mock(return_value=False))
        self.has_successor = False
        self.state = State()
        self.raft_leader: str | None = self.name
        self.cluster_id = ""
        self.peers: Mapping[str, Hello] = {}
        self.is_cut_off = False
        self.waiting: list[Command] = []
        self.published: list[float] = []
        self.is_member = True
        self.is_synchronous = True
        self.member_list = MemberList(names=("web1", "web2"))
        self.in_sync = NO_RECORD
        self.reports = SimpleNamespace(
            missing_members=[], absent_standbys=[], is_first_election=False, copies=None, declines_standby_role=False
        )
        self.is_disk_full = False
        self.layout = Layout()
        self.commit_time = 0.0
        self.term = 0
        self.notices: dict[str, object] = {}
        self.is_incomplete = False
        self.is_stopping = False
        self.positions: dict[str, Position] = {}
        self.confirmed: dict[str, Position] | None = None
        self.starts: list[int] = []
        self.was_cut: list[str] = []
        self.api: ConsulApi
        self.on_change: Callable[[], None] = lambda: None

    def propose(self, command: Command, done: Callable[[CommandResult | None], None]) -> None:
        if self.is_cut_off:
            self.waiting.append(command)
        else:
            done(self.apply(command))

    def apply(self, command: Command) -> CommandResult:
        applied = states.apply(self.state, states.encode(command))
        self.state = applied.state
        self.on_change()
        return applied

    def store_start(self, grants: int) -> None:
        if self.is_disk_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.starts.append(grants)

    def heal(self) -> None:
        self.is_cut_off = False
        for command in self.waiting:
            self.apply(command)

    def may_get_lease(self, name: str) -> bool:
        return True

    def may_succeed(self, name: str) -> bool:
        return True

    def tell(self, **fields: object) -> None:
        self.notices.update(fields)


@pytest.fixture
def member() -> FakeMember:
    return FakeMember()


@pytest.fixture
def lease(member: FakeMember, runner: asyncio.Runner, monkeypatch: pytest.MonkeyPatch) -> Iterator[LeaseService]:
    for module in (lease_module, candidacy, proposals):
        monkeypatch.setattr(module, "now", now)

    async def start() -> LeaseService:
        local = cast("LocalMember", member)
        candidacy = Candidacy(
            local,
            read_positions=lambda: member.positions,
            is_incomplete=lambda: member.is_incomplete,
            is_stopping=lambda: member.is_stopping,
            receipts=None,
            replay=lambda applied, target: False,
            fetch=AsyncMock(),
        )
        lease = LeaseService(
            local,
            candidacy,
            read_last=lambda: member.positions,
            read_confirmed=lambda: member.confirmed,
            store_start=lambda grants, positions: member.store_start(grants),
            publish_deadline=member.published.append,
            cut_replication=member.was_cut.append,
        )
        member.on_change = lease.on_change
        member.api = ConsulApi(lease, "litefs", {"web2": ("127.1.2.3", 4321)}, may_follow=lambda holder: True)
        return lease

    service = runner.run(start())

    async def finish() -> None:
        await asyncio.gather(*service._tasks, *member.api.lease.candidacy._tasks)

    yield service
    runner.run(finish())


def acquired_by_web2(session: str = "s9", after: int = 0) -> Acquire:
    return Acquire(session=session, node="web2", value="", ttl=TTL, after=after, cluster_id="")


async def test_unconfirmed_acquire_is_released_later(lease: LeaseService, member: FakeMember) -> None:
    member.is_cut_off = True
    asked = now()
    assert await lease.acquire("s1", "") is UNKNOWN
    assert now() - asked < 1
    assert lease.local_lease is None
    member.heal()
    await asyncio.gather(*lease._tasks)
    assert member.state.grants == 1
    assert member.state.lease is None
    assert await lease.acquire("s1", "") is REFUSED
    assert await lease.acquire("s2", "") is DONE


async def test_unconfirmed_renewal_is_refused_before_the_deadline(lease: LeaseService, member: FakeMember) -> None:
    assert await lease.acquire("s1", "") is DONE
    local_lease = lease.local_lease
    assert local_lease is not None
    member.is_cut_off = True
    assert await lease.renew("s1") is REFUSED
    assert local_lease.deadline - 2 * member.times.margin <= now() < local_lease.deadline - member.times.margin
    member.heal()
    await asyncio.gather(*lease._tasks)
    assert await lease.renew("s1") is REFUSED
    # LiteFS may still acknowledge writes, and releases the lease itself.
    assert member.state.lease is not None
    assert await lease.release("s1") is DONE
    assert member.state.lease is None


async def test_a_lease_that_took_long_to_confirm_is_renewed_at_once(lease: LeaseService, member: FakeMember) -> None:
    propose = member.propose

    def propose_slowly(command: Command, done: Callable[[CommandResult | None], None]) -> None:
        asyncio.get_running_loop().call_later(0.1, propose, command, done)

    member.propose = propose_slowly
    assert await lease.acquire("s1", "") is DONE
    answered = now()
    await asyncio.gather(*lease._tasks)
    assert lease.local_lease is not None
    assert lease.local_lease.deadline >= answered + TTL


async def test_only_the_leader_renews_for_a_short_time(lease: LeaseService, member: FakeMember) -> None:
    lease._length = RenewalLength(LeaseTimes(1.3), member.times)
    member.raft_leader = "web2"
    assert await lease.acquire("s1", "") is DONE
    lengths = []
    for member.raft_leader in ("web2", "web1"):
        assert await lease.renew("s1") is DONE
        assert member.state.lease is not None
        lengths.append(member.state.lease.renewed_for)
    assert lengths == [TTL, 1.3]
    assert member.published == sorted(member.published), "the deadline of the long renewal remains"
    member.placement.lead.assert_called()


async def test_a_renewal_is_answered_after_the_election(lease: LeaseService, member: FakeMember) -> None:
    """The renewal may be the first step of a handoff."""
    assert await lease.acquire("s1", "") is DONE
    member.raft_leader = "web2"
    member.placement.lead.return_value = True
    member.has_successor = True
    assert await lease.renew("s1") is DONE
    member.placement.lead.assert_not_called()
    member.has_successor = False
    asyncio.get_running_loop().call_later(0.05, setattr, member, "raft_leader", "web1")
    assert await lease.renew("s1") is DONE
    assert member.raft_leader == "web1"


@pytest.mark.parametrize("is_handoff", [False, True])
@pytest.mark.parametrize(("commit_time", "elections"), [(0.01, 0), (0.5, 1)])
async def test_a_far_leader_is_replaced_before_the_grant(
    lease: LeaseService, member: FakeMember, commit_time: float, elections: int, is_handoff: bool
) -> None:
    member.commit_time = commit_time
    if is_handoff:
        member.apply(acquired_by_web2("s1"))
    assert await lease.acquire("s1", "") is DONE
    assert member.placement.lead.call_args_list == [call(is_optional=False)] * elections


async def test_new_process_does_not_refuse_a_renewal_before_it_is_current(
    lease: LeaseService, member: FakeMember
) -> None:
    member.is_cut_off = True
    assert await lease.renew("s1") is UNKNOWN
    member.is_cut_off = False
    assert await lease.renew("s1") is REFUSED


@pytest.mark.parametrize(("left", "outcome"), [(TTL, DONE), (0.3, REFUSED)])
async def test_new_process_renews_only_before_the_cutoff(
    lease: LeaseService, member: FakeMember, left: float, outcome: LeaseOutcome
) -> None:
    member.apply(Acquire(session="s1", node="web1", value="", ttl=TTL, after=0, cluster_id=""))
    lease.inherited_deadline = now() + left
    assert await lease.renew("s1") is outcome
    assert member.state.lease is not None
    assert member.state.lease.renewals == (outcome is DONE)


async def test_unconfirmed_release_is_an_error(lease: LeaseService, member: FakeMember) -> None:
    assert await lease.acquire("s1", "") is DONE
    member.is_cut_off = True
    assert await lease.release("s1") is UNKNOWN
    assert [command.session for command in member.waiting if isinstance(command, Release)] == ["s1"]
    assert await lease.renew("s1") is REFUSED
    member.heal()


async def test_a_release_that_was_lost_is_proposed_again(lease: LeaseService, member: FakeMember) -> None:
    assert await lease.acquire("s1", "") is DONE
    member.is_cut_off = True
    assert await lease.release("s1") is UNKNOWN
    member.waiting.clear()
    member.heal()
    healed = now()
    await asyncio.gather(*lease._tasks)
    assert member.state.lease is None
    assert now() - healed < 1


async def test_litefs_ends_while_it_acquires_the_lease(lease: LeaseService, member: FakeMember) -> None:
    member.is_cut_off = True
    asking = asyncio.ensure_future(lease.acquire("s1", ""))
    while not member.waiting:
        await asyncio.sleep(0)
    assert await lease.on_litefs_exit(now() + 1) is UNKNOWN
    member.heal()
    await asyncio.gather(*lease._tasks)
    assert member.state.lease is None
    assert await asking is not DONE


async def test_litefs_ends_while_the_start_is_stored(lease: LeaseService, member: FakeMember) -> None:
    loop, has_left = asyncio.get_running_loop(), threading.Event()

    def leave() -> None:
        asyncio.ensure_future(lease.on_litefs_exit(now() + 1)).add_done_callback(lambda _: has_left.set())

    def store_start(grants: int) -> None:
        loop.call_soon_threadsafe(leave)
        assert has_left.wait(30)

    member.store_start = store_start
    assert await lease.acquire("s1", "") is not DONE
    assert member.published == []
    assert member.state.lease is None


async def test_no_lease_if_storing_the_start_takes_too_long(lease: LeaseService, member: FakeMember) -> None:
    clock = cast("JumpingLoop", asyncio.get_running_loop()).clock

    def store_start(grants: int) -> None:
        clock.now += 2 * TTL

    member.store_start = store_start
    assert await lease.acquire("s1", "") is UNKNOWN
    assert await lease.renew("s1") is REFUSED
    assert member.published == []
    # After a handoff LiteFS does not release the lease itself (LiteFS v0.5.14, consul.go, AcquireExisting).
    await asyncio.gather(*lease._tasks)
    assert member.state.lease is None


async def test_node_with_a_full_disk_lets_the_others_try_first(lease: LeaseService, member: FakeMember) -> None:
    member.reports.declines_standby_role = True
    assert await lease.acquire("s1", "") is REFUSED
    assert member.state.grants == 0
    await asyncio.sleep(candidacy.FULL_DISK_WAIT)
    assert await lease.acquire("s2", "") is DONE


async def test_acquire_needs_the_cluster_id(lease: LeaseService, member: FakeMember) -> None:
    member.cluster_id = "LFSC1"
    assert await lease.acquire("s1", "") is REFUSED
    assert member.state.grants == 0


@pytest.mark.parametrize(("final", "outcome"), [({}, REFUSED), (None, DONE)], ids=["stopped", "failed"])
async def test_a_stopping_node_replaces_only_a_failed_primary(
    lease: LeaseService, member: FakeMember, final: dict[str, str] | None, outcome: LeaseOutcome
) -> None:
    member.in_sync, member.is_stopping = InSync(nodes=("web1", "web2"), final=final), True
    assert await lease.acquire("s1", "") is outcome


async def test_reason_of_a_refusal(lease: LeaseService, member: FakeMember, caplog: pytest.LogCaptureFixture) -> None:
    def refusal() -> tuple[str, bool] | None:
        found = member.api.lease.candidacy.refusal
        return None if found is None else (found.reason.partition(".")[0], found.has_old_data)

    member.is_incomplete = True
    assert [await lease.acquire("s1", "") for _ in range(2)] == [REFUSED, REFUSED]
    assert refusal() == ("it has not copied all databases yet", False)
    member.is_incomplete = False
    member.in_sync = InSync(nodes=("web2",))
    assert await lease.acquire("s1", "") is REFUSED
    assert refusal() == (member.in_sync.refusal("web1").partition(".")[0], True)
    member.in_sync, member.reports.missing_members = NO_RECORD, ["web3"]
    assert await lease.acquire("s1", "") is REFUSED
    assert refusal() == ("web3 may have newer data, but cannot be reached or has a new disk", True)
    member.apply(acquired_by_web2())
    assert refusal() is None
    assert len(caplog.records) == 3, "each reason is logged once"


@pytest.mark.parametrize("wins", [True, False])
async def test_acquire_waits_for_a_better_candidate(lease: LeaseService, member: FakeMember, wins: bool) -> None:
    member.positions = {"db": Position(7, "ab")}
    member.peers = {"web2": hello({"db": 8}, grants=0)}
    asked = now()
    asking = asyncio.ensure_future(lease.acquire("s1", ""))
    await asyncio.sleep(0)
    assert member.state.grants == 0
    if wins:
        member.apply(acquired_by_web2())
    assert await asking is (REFUSED if wins else DONE)
    assert (now() - asked >= 0.2) is not wins
    assert member.state.lease is not None
    assert member.state.lease.node == ("web2" if wins else "web1")


async def test_the_standby_does_not_wait_for_a_node_that_cannot_win(lease: LeaseService, member: FakeMember) -> None:
    member.in_sync = InSync(version=1, nodes=("web1", "web3"))
    member.positions = {"db": Position(7, "ab")}
    member.peers = {"web2": hello({"db": 8}, grants=0)}
    asked = now()
    await member.api.lease.candidacy.wait_for_better()
    assert now() == asked


async def test_a_node_that_cannot_win_follows_the_winner_at_once(lease: LeaseService, member: FakeMember) -> None:
    member.in_sync = InSync(version=1, nodes=("web2", "web3"))
    asking = asyncio.ensure_future(lease.acquire("s1", ""))
    await asyncio.sleep(0.01)
    member.apply(acquired_by_web2())
    granted = now()
    assert await asking is REFUSED
    assert now() == granted


async def test_handoff_of_a_session_that_ended_here(lease: LeaseService, member: FakeMember) -> None:
    assert await lease.release("s9") is REFUSED
    member.apply(acquired_by_web2())
    assert await lease.renew("s9") is DONE
    assert await lease.acquire("s9", "") is DONE
    assert await lease.renew("s9") is DONE


async def test_deadline_is_published(lease: LeaseService, member: FakeMember) -> None:
    asked = now()
    assert await lease.acquire("s1", "") is DONE
    assert lease.local_lease is not None
    assert member.published == [lease.local_lease.deadline]
    assert asked + TTL <= member.published[-1] <= now() + TTL
    await asyncio.sleep(TTL / 2)
    assert await lease.renew("s1") is DONE
    assert len(member.published) == 3, "the lease process has renewed it once"
    assert member.published[1] < member.published[2] == lease.local_lease.deadline
    assert await lease.release("s1") is DONE
    assert member.published[3:] == [0.0]


async def test_deadline_is_not_extended_by_unconfirmed_requests(lease: LeaseService, member: FakeMember) -> None:
    member.is_cut_off = True
    assert await lease.acquire("s1", "") is UNKNOWN
    assert member.published == []
    member.heal()
    await asyncio.gather(*lease._tasks)
    assert member.published == []
    assert await lease.acquire("s2", "") is DONE
    until = member.published[-1]
    member.is_cut_off = True
    assert await lease.renew("s2") is REFUSED
    assert member.published[-1] == until
    member.heal()


async def test_no_deadline_if_the_lease_ends_right_after_its_renewal(lease: LeaseService, member: FakeMember) -> None:
    assert await lease.acquire("s1", "") is DONE
    await asyncio.gather(*lease._tasks)
    propose = member.propose

    def propose_and_release(command: Command, done: Callable[[CommandResult | None], None]) -> None:
        propose(command, done)
        if isinstance(command, Barrier):
            member.apply(Release(session="s1", grant=1))

    member.propose = propose_and_release
    await lease.renew("s1")
    assert member.published[-1] == 0.0


async def test_replication_is_cut_when_the_holder_changes(lease: LeaseService, member: FakeMember) -> None:
    assert await lease.acquire("s1", "") is DONE
    assert await lease.renew("s1") is DONE
    assert member.was_cut == []
    assert await lease.release("s1") is DONE
    assert member.was_cut == ["web1"]
    member.apply(acquired_by_web2(after=1))
    # A handoff within the session.
    assert await lease.acquire("s9", "") is DONE
    assert member.was_cut == ["web1", "web2"]


async def put_left(member: FakeMember, until: float) -> tuple[int, str]:
    """Report that LiteFS has ended. Returns status and body."""
    answer = await member.api.handle(Request("PUT", "/litefs_django/left", {"until": str(int(until * 1e9))}))
    return answer.status, answer.text or ""


async def test_left_releases_the_lease(lease: LeaseService, member: FakeMember) -> None:
    assert await put_left(member, now() + 5) == (200, "false")
    assert await lease.acquire("s1", "") is DONE
    assert await put_left(member, now() + 5) == (200, "true")
    assert member.state.lease is None


async def test_only_an_orderly_stop_requires_the_last_transactions(
    lease: LeaseService, member: FakeMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A LiteFS that has died may not be able to start again. Then others take over as if its machine had failed."""
    stopped = InSync(version=9, nodes=("web1",), final={})
    monkeypatch.setattr(lease, "_stopped_record", AsyncMock(return_value=stopped))
    assert await lease.acquire("s1", "") is DONE
    assert await put_left(member, now() + 5) == (200, "true")
    assert member.state.in_sync == NO_RECORD
    assert await lease.acquire("s2", "") is DONE
    member.is_cut_off = True
    assert await lease.renew("s2") is REFUSED
    member.is_cut_off = False
    assert await lease.release("s2") is DONE
    assert member.state.in_sync == NO_RECORD
    assert await lease.acquire("s3", "") is DONE
    assert await lease.release("s3") is DONE
    assert member.state.in_sync == stopped


def at(txid: int) -> dict[str, Position]:
    return {"db": Position(txid, "a" * 16)}


async def test_a_stop_while_the_standby_changes(lease: LeaseService, member: FakeMember) -> None:
    """The change becomes valid, and then the release replaces it. No commit may count on web3 alone."""
    member.in_sync = InSync(version=1, nodes=("web1", "web2"), receivers={"web2": "x"})
    assert await lease.acquire("s1", "") is DONE
    await asyncio.gather(*lease._tasks)
    member.in_sync = member.state.in_sync
    member.positions = at(7)
    member.confirmed = at(6)
    member.is_cut_off = True
    change = InSync(version=member.in_sync.version + 1, nodes=("web1", "web3"), receivers={"web3": "y"})
    assert not await lease.update_in_sync(change)
    assert await lease.release("s1") is UNKNOWN
    member.apply(member.waiting[0])
    assert [record.receivers for record in lease.possible_records()] == [{"web3": "y"}, {"web2": "x"}]
    member.is_cut_off = False
    assert not await lease.update_in_sync(replace(change, version=change.version + 1))
    member.heal()
    assert member.state.in_sync.allows("web2", at(6), Receipt("x", at(6)))
    assert member.state.in_sync.settled == format_positions(at(6))


async def test_a_complete_replica_enters_the_record_with_the_grant(lease: LeaseService, member: FakeMember) -> None:
    member.positions = at(7)
    member.in_sync = InSync(version=1, nodes=("web1",)).stopped("web1", format_positions(at(7)))
    member.peers = {"web2": replace(hello({"db": 7}, grants=0), copies=format_positions(at(7)))}
    assert await lease.acquire("s1", "") is DONE
    assert member.state.in_sync.allows("web2", at(7))


@pytest.mark.parametrize(("theirs", "waits"), [(None, True), ({"db": 7}, True), ({"db": 6}, False)])
async def test_a_node_without_the_final_positions_lets_others_try_first(
    lease: LeaseService, member: FakeMember, theirs: Txids | None, waits: bool
) -> None:
    member.positions = at(6)
    member.in_sync = InSync(version=1, nodes=("web1", "web2")).stopped("web2", format_positions(at(7)), at(6))
    member.peers = {"web2": hello(theirs, grants=0)}
    if waits:
        assert await lease.acquire("s1", "") is REFUSED
        await asyncio.sleep(candidacy.RESTART_WAIT)
    assert await lease.acquire("s2", "") is DONE


@pytest.mark.parametrize(("is_outdated", "outcome"), [(True, DONE), (False, REFUSED)])
async def test_a_standby_whose_spool_does_not_continue_its_data(
    lease: LeaseService, member: FakeMember, is_outdated: bool, outcome: LeaseOutcome
) -> None:
    async def review(applied: dict[str, Position]) -> None:
        if is_outdated:
            receipts.received = receipts.received.superseded(applied)

    receipts = SimpleNamespace(received=Receipt("x", at(7)), arrived={}, has_followed=True, review=review)
    member.api.lease.candidacy.receipts = cast("ReceiptSender", receipts)
    member.positions = at(5)
    member.in_sync = InSync(version=1, nodes=("web1", "web2", "web3"), receivers={"web1": "x"})
    assert await lease.acquire("s1", "") is outcome


STANDBY = InSync(version=1, nodes=("web1", "web2"), receivers={"web1": "x"})


@pytest.mark.parametrize(
    ("record", "has_followed", "has_all"),
    [
        pytest.param(STANDBY, True, True, id="standby"),
        pytest.param(STANDBY, False, False, id="standby that has restarted"),
        pytest.param(replace(STANDBY, receivers={"web1": "lost"}), True, False, id="standby with a new spool"),
        pytest.param(replace(STANDBY, receivers={}), True, False, id="replica that no commit waits for"),
        pytest.param(InSync(version=1, nodes=("web2",), alone_since=1.0), True, False, id="primary was alone"),
        pytest.param(STANDBY.stopped("web2", format_positions(at(7))), False, True, id="orderly stop"),
        pytest.param(STANDBY.stopped("web2", format_positions(at(8))), True, False, id="behind an orderly stop"),
        pytest.param(NO_RECORD, True, False, id="record only on the disks"),
    ],
)
async def test_a_start_says_if_it_surely_has_each_acknowledged_write(
    lease: LeaseService, member: FakeMember, record: InSync, has_followed: bool, has_all: bool
) -> None:
    receipts = SimpleNamespace(received=Receipt("x", at(7)), arrived={}, has_followed=has_followed)
    lease.candidacy.receipts = cast("ReceiptSender", receipts)
    member.positions = at(7)
    member.state = State(grants=1, in_sync=record)
    member.in_sync = record.after_data_loss("web1")  # so that each of these nodes gets the lease
    assert await lease.acquire("s1", "") is DONE
    (start,) = member.state.starts
    assert (start.is_synchronous, start.has_all_acknowledged) == (True, has_all)


async def test_a_primary_that_succeeds_itself_has_each_acknowledged_write(
    lease: LeaseService, member: FakeMember
) -> None:
    assert await lease.acquire("s1", "") is DONE
    assert await lease.on_litefs_exit(now() + 1) is DONE
    assert await lease.acquire("s2", "") is DONE
    assert [start.has_all_acknowledged for start in member.state.starts] == [False, True]


async def test_only_member_becomes_the_primary_with_a_disk_that_was_restored(
    lease: LeaseService, member: FakeMember
) -> None:
    """No other node can have newer data."""
    member.in_sync = InSync(version=3, nodes=("web1",), settled={"db": f"{5:016x}/{'a' * 16}"})
    assert await lease.acquire("s1", "") is REFUSED
    member.member_list = MemberList(names=("web1",))
    restored, member.in_sync = member.in_sync, replace(member.in_sync, nodes=("web2",))
    assert await lease.acquire("s1", "") is REFUSED, "web2 was removed, and had newer data"
    member.in_sync = restored
    assert await lease.acquire("s1", "") is DONE
    assert member.state.in_sync.nodes == ("web1",)
    assert not member.state.in_sync.settled


async def test_left_keeps_the_lease_of_another_machine_with_the_same_name(
    lease: LeaseService, member: FakeMember
) -> None:
    member.apply(replace(acquired_by_web2(), node="web1"))
    assert await put_left(member, now() + 5) == (200, "false")
    assert member.state.lease is not None


async def test_late_left_request_is_ignored(lease: LeaseService, member: FakeMember) -> None:
    """The supervisor may have started another LiteFS, which holds the lease."""
    assert await lease.acquire("s1", "") is DONE
    status, _ = await put_left(member, now() - 0.001)
    assert status == 500
    assert member.state.holds("s1", 1)
    assert await lease.renew("s1") is DONE


async def test_left_request_is_ignored_if_the_state_is_current_too_late(
    lease: LeaseService, member: FakeMember
) -> None:
    assert await lease.acquire("s1", "") is DONE
    member.raft_leader = None
    leaving = asyncio.ensure_future(lease.on_litefs_exit(now() + 0.2))
    await asyncio.sleep(0.3)
    member.raft_leader = member.name
    assert await leaving is UNKNOWN
    assert member.state.lease is not None


async def test_new_process_keeps_the_deadline_until_it_is_current(lease: LeaseService, member: FakeMember) -> None:
    """It first applies all past grants, and this node may still be the primary."""
    member.apply(acquired_by_web2())
    assert member.published == []
    await lease.wait_until_current()
    assert member.published == [0.0]


async def test_address_of_the_primary_is_a_port_of_the_relay(lease: LeaseService, member: FakeMember) -> None:
    member.apply(acquired_by_web2())
    answer = await member.api.handle(Request("GET", "/v1/kv/litefs", {}))
    (entry,) = json.loads(answer.text or "")
    assert json.loads(b64decode(entry["Value"])) == {
        "hostname": "web2",
        "advertise-url": "http://127.1.2.3:4321",
    }


async def test_only_the_first_attempts_of_litefs_are_fast(lease: LeaseService, member: FakeMember) -> None:
    async def delay() -> float:
        asked = now()
        await member.api.handle(Request("GET", "/v1/kv/litefs/clusterid", {}))
        return round(now() - asked, 3)

    for _ in range(2):
        await asyncio.sleep(60)
        assert [await delay() for _ in range(13)] == [0.0] * 10 + [0.1] * 3
    assert await lease.acquire("s1", "") is DONE
    assert [await delay() for _ in range(8)] == [0.0] * 8


async def test_past_lease_is_not_returned(lease: LeaseService, member: FakeMember) -> None:
    """A new process first applies all past grants."""
    member.apply(acquired_by_web2())
    member.raft_leader = None
    reading = asyncio.get_running_loop().create_task(member.api.handle(Request("GET", "/v1/kv/litefs", {})))
    await asyncio.sleep(0.1)
    member.apply(Release(session="s9", grant=1))
    member.raft_leader = "web2"
    assert (await reading).status == 404


async def test_no_lease_if_the_start_cannot_be_stored(lease: LeaseService, member: FakeMember) -> None:
    member.is_disk_full = True
    assert await lease.acquire("s1", "") is UNKNOWN
    assert member.published == []
    member.on_change()
    await asyncio.gather(*lease._tasks)
    assert member.state.lease is None, "the lease is released"
    member.is_disk_full = False
    assert await lease.acquire("s2", "") is DONE


async def test_left_request_without_a_majority_is_an_error(lease: LeaseService, member: FakeMember) -> None:
    """The supervisor has to repeat it."""
    assert await lease.acquire("s1", "") is DONE
    member.is_cut_off = True
    assert (await put_left(member, now() + 60))[0] == 500
    assert member.state.lease is not None
    member.heal()
    assert (await put_left(member, now() + 60))[0] == 200
    assert member.state.lease is None


@pytest.mark.parametrize(
    "rival",
    [hello({"db": 8}, grants=0), replace(hello(None, NOT_ANNOUNCED), initial_txids={"db": 8})],
    ids=["announced", "its LiteFS is not up"],
)
@pytest.mark.parametrize(
    ("fixed_primary", "fix"), [(None, "Wait for web2 to take over"), ("web1", 'set LITEFS["PRIMARY"] to web2')]
)
async def test_the_first_election_refuses_a_node_that_is_behind(
    lease: LeaseService, member: FakeMember, rival: Hello, fixed_primary: str | None, fix: str
) -> None:
    member.fixed_primary, member.reports.is_first_election = fixed_primary, True
    member.positions, member.peers = {"db": Position(7, "ab")}, {"web2": rival}
    for session in ("s1", "s2", "s3"):
        assert await lease.acquire(session, "") is REFUSED
        await asyncio.sleep(10 * TTL)
    refusal = lease.candidacy.refusal
    assert refusal is not None
    assert refusal.reason.startswith("it lacks transactions of web2. ")
    assert fix in refusal.reason
    assert refusal.has_old_data is (fixed_primary is not None), "only an admin can replace a fixed primary"


@pytest.mark.parametrize(("txid", "priority"), [(6, 1), (7, 1), (8, 0)], ids=["behind", "equal", "only reads"])
async def test_rivals_that_do_not_stop_the_first_election(
    lease: LeaseService, member: FakeMember, txid: int, priority: int
) -> None:
    member.reports.is_first_election, member.positions = True, {"db": Position(7, "ab")}
    member.peers = {"web2": replace(hello(None, grants=0), initial_txids={"db": txid}, priority=priority)}
    assert await lease.acquire("s1", "") is DONE


@pytest.mark.parametrize(("nodes", "outcome"), [({"web1"}, DONE), ({"web1", "web2"}, REFUSED)])
async def test_only_a_fixed_primary_without_replicas_may_have_an_older_disk(
    lease: LeaseService, member: FakeMember, nodes: set[str], outcome: LeaseOutcome
) -> None:
    member.fixed_primary, member.nodes = "web1", frozenset(nodes)
    member.member_list = MemberList(names=("web1",))
    member.in_sync = InSync(version=1, nodes=("web1",), settled=format_positions({"db": Position(8, "a" * 16)}))
    member.positions = {"db": Position(7, "a" * 16)}
    assert await lease.acquire("s1", "") is outcome


async def test_the_first_election_waits_for_this_nodes_positions(lease: LeaseService, member: FakeMember) -> None:
    member.reports.is_first_election = True
    member.positions = None
    assert await lease.acquire("s1", "") is REFUSED
    assert lease.candidacy.refusal is None, "nothing is known to be wrong"
    member.positions = {}
    assert await lease.acquire("s2", "") is DONE


async def test_a_fixed_primary_waits_for_its_standby_after_a_start(lease: LeaseService, member: FakeMember) -> None:
    member.fixed_primary = "web1"
    member.in_sync = InSync(version=1, nodes=("web1", "web2"), receivers={"web2": "spool"})
    member.reports.absent_standbys = ["web2"]
    assert await lease.acquire("s1", "") is REFUSED
    await asyncio.sleep(3600)
    assert await lease.acquire("s2", "") is REFUSED
    refusal = lease.candidacy.refusal
    assert refusal is not None
    assert (
        "Start web2. To continue without web2, run manage.py litefs_promote web1 --accept-data-loss" in refusal.reason
    )
    member.reports.absent_standbys = []
    assert await lease.acquire("s3", "") is DONE
