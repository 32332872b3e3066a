"""The wait of a cron job, through outages that would take an hour. The clock and the node's states are fakes."""

import os
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from django.core.management.base import CommandError
from django.db import OperationalError

from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.health.status.results import NodeStatus
from litefs_django.ipc.unstarted_jobs import ClaimState, find_state
from litefs_django.jobs import cron, cron_timer
from litefs_django.jobs.cron import JobStart
from litefs_django.jobs.cron_claims import Claim
from litefs_django.jobs.cron_timer import Timer
from litefs_django.system.errors import SupervisorError
from tests.support.messages import DID_NOT_RUN

DUE = 1_900_000_000.0
PRIMARY = NodeStatus(name="web2", role="primary", primary="web2", lag=0.0)
ORPHAN = NodeStatus(name="web2", role="replica")
DOWN = NodeStatus(name="web2", error="LiteFS is not mounted.")


def replica(of: str = "web1", lag: float = 0.5) -> NodeStatus:
    return NodeStatus(name="web2", role="replica", primary=of, lag=lag)


class Site:
    """The node web2. `status` returns its state for the seconds since the job was due."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, run_path: Path) -> None:
        self.now = 0.0
        self.status: Callable[[float], NodeStatus] = lambda now: replica()
        self.is_held_back: Callable[[float], bool] = lambda now: False
        self.ask_primary = Mock(side_effect=lambda *arguments, timeout: not self.is_held_back(self.now))
        self.run = Mock(node="web2", alias="default")
        self.run.find_claims.return_value = set()
        self.tables = ["auth_user"]
        self.settings = Mock(run_path=run_path, has_fixed_primary=False)
        fakes = {
            "time": Mock(monotonic=lambda: self.now, sleep=self._sleep),
            "node": Mock(status=lambda: self.status(self.now), primary=self._primary, is_primary=self._is_primary),
            "ask_node": self.ask_primary,
            "peers_from_settings": Mock(),
            "site_conf": Mock(get_settings=lambda: self.settings, databases=lambda: {"default": {}}),
            "connections": {"default": Mock(introspection=Mock(table_names=lambda: self.tables))},
            "JobRun": Mock(return_value=self.run),
            "require_settings": lambda: None,
            "is_own_litefs": lambda settings: False,
        }
        for name, fake in fakes.items():
            monkeypatch.setattr(cron, name, fake)

    def _sleep(self, seconds: float) -> None:
        self.now += 5

    def _is_primary(self) -> bool:
        return self.status(self.now).is_primary

    def _primary(self) -> NodeStatus | None:
        name = self.status(self.now).primary
        return NodeStatus(name=name) if name else None

    def start(self, due: float = DUE) -> JobStart:
        return JobStart(["bill"], due, lambda: nullcontext(not self.is_held_back(self.now)))

    def wait(self, start: JobStart | None = None, timer: Timer | None = None) -> bool:
        return (start or self.start()).wait(ExitStack(), lambda text: None, timer)


@pytest.fixture
def web2(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Site:
    return Site(monkeypatch, tmp_path)


@pytest.mark.parametrize("meanwhile", [lambda now: ORPHAN, lambda now: DOWN, lambda now: replica(lag=now)])
def test_the_next_primary_starts_the_job(web2: Site, meanwhile: Callable[[float], NodeStatus]) -> None:
    web2.status = lambda now: meanwhile(now) if now < 1800 else PRIMARY
    assert web2.wait()
    assert (web2.now, web2.run.claim.call_count) == (1800, 1)


def test_a_replica_leaves_when_it_sees_the_claim(web2: Site) -> None:
    web2.run.find_claims.side_effect = [set(), set(), {Claim("web1")}]
    assert not web2.wait()
    assert web2.now == 10


def test_a_working_primary_decides_alone(web2: Site) -> None:
    assert not web2.wait()
    assert 30 < web2.now < 60


@pytest.mark.parametrize(
    ("status", "reason", "seconds"),
    [
        (lambda now: ORPHAN, "no primary is known", 3605),
        (lambda now: replica("web1" if now < 10 else "web3"), "the primary, 'web3', has not started it", 65),
    ],
)
def test_a_missed_run_is_an_error(web2: Site, status: Callable[[float], NodeStatus], reason: str, seconds: int) -> None:
    web2.status = status
    with pytest.raises(CommandError, match=f"bill {DID_NOT_RUN} 'web2': {reason}"):
        web2.wait()
    assert web2.now == seconds


@pytest.mark.parametrize("answers", [True, False])
def test_a_replica_waits_while_the_primary_leaves(web2: Site, answers: bool) -> None:
    web2.status = lambda now: replica() if now < 300 else PRIMARY
    web2.is_held_back = lambda now: now < 300
    if not answers:
        web2.ask_primary.side_effect = SupervisorError("litefs_run of web1 did not answer.")
    assert web2.wait()


@pytest.mark.parametrize("returns", [True, False])
def test_a_node_that_loses_the_role_in_its_claim_starts_nothing_as_a_replica(web2: Site, returns: bool) -> None:
    def claim(token: str, given_back: set[Claim]) -> bool:
        web2.now += 10
        return True

    web2.run.claim.side_effect = claim
    web2.status = lambda now: PRIMARY if now < 5 or (returns and now >= 30) else replica()
    if returns:
        assert web2.wait()
        assert web2.now == 40
    else:
        with pytest.raises(CommandError, match="bill did not run"):
            web2.wait()


def test_a_node_gives_its_claim_back_as_soon_as_it_is_a_replica(web2: Site, tmp_path: Path) -> None:
    tokens: list[str] = []
    states: dict[float, ClaimState] = {}

    def claim(token: str, given_back: set[Claim]) -> bool:
        tokens.append(token)
        web2.now += 10
        return True

    def status(now: float) -> NodeStatus:
        if tokens:
            states[now] = find_state(tmp_path, tokens[0])
        return PRIMARY if now < 5 or now >= 30 else replica()

    web2.run.claim.side_effect = claim
    web2.status = status
    assert web2.wait()
    assert (states[10], states[20]) == (ClaimState.PENDING, ClaimState.GIVEN_BACK)
    # The role has returned, and the job has started with another claim.
    assert [find_state(tmp_path, token) for token in tokens] == [ClaimState.GIVEN_BACK, ClaimState.USED]


def test_a_primary_that_gives_up_gives_its_claim_back(web2: Site, tmp_path: Path) -> None:
    web2.status = lambda now: PRIMARY
    web2.run.claim.side_effect = CommitOutcomeUnknown("No standby.")
    start = web2.start()
    with pytest.raises(CommandError):
        web2.wait(start)
    (token,) = {call.args[0] for call in web2.run.claim.call_args_list}
    assert find_state(tmp_path, token) is ClaimState.GIVEN_BACK


@pytest.mark.parametrize("meanwhile", [ClaimState.PENDING, None])
@pytest.mark.parametrize("outcome", [ClaimState.GIVEN_BACK, ClaimState.USED])
@pytest.mark.parametrize("promoted_at", [0, 100, 300])
def test_a_node_waits_for_the_outcome_of_a_claim(
    web2: Site, meanwhile: ClaimState | None, outcome: ClaimState, promoted_at: float
) -> None:
    def answer(peers: object, name: str, request: str, *, timeout: float, token: str) -> str:
        if web2.now >= 300:
            return outcome.value
        if meanwhile is None:
            raise SupervisorError("litefs_run of web1 did not answer.")
        return meanwhile.value

    claims = {Claim("web1", "a1")}
    web2.run.find_claims.return_value = claims
    web2.ask_primary.side_effect = answer
    web2.status = lambda now: replica() if now < promoted_at else PRIMARY
    is_given_back = outcome is ClaimState.GIVEN_BACK
    assert web2.wait() == is_given_back
    assert web2.now == 300
    assert [call.args[1] for call in web2.run.claim.call_args_list] == ([claims] if is_given_back else [])


def test_the_claim_of_a_dead_node_stays(web2: Site) -> None:
    web2.run.find_claims.return_value = {Claim("web1", "a1")}
    web2.ask_primary.side_effect = SupervisorError("litefs_run of web1 did not answer.")
    web2.status = lambda now: PRIMARY
    with pytest.raises(CommandError, match="'web1'"):
        web2.wait()
    assert not web2.run.claim.called


def test_a_claim_without_a_supervisor_has_no_token(web2: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cron, "is_own_litefs", lambda settings: True)
    web2.status = lambda now: PRIMARY
    assert web2.wait()
    assert web2.run.claim.call_args.args[0] is None


def test_a_unit_ends_before_its_timer_is_due_again(web2: Site, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    unit = tmp_path / "unit"
    unit.mkdir()
    os.utime(unit, (DUE - 0.004, DUE - 0.004))
    monkeypatch.setattr(cron_timer, "next_run", lambda when, after: (after // int(when) + 1) * int(when))
    monkeypatch.setattr(cron_timer, "time", Mock(time=lambda: DUE + web2.now - 1))
    web2.status = lambda now: ORPHAN
    with pytest.raises(CommandError, match="no primary is known"):
        web2.wait(timer=Timer(unit / "skipped", "", "400"))
    assert web2.now == 400


def test_a_waiting_unit_gives_way_to_a_deploy(web2: Site, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def status(now: float) -> NodeStatus:
        if now == 100:
            (tmp_path / "hold").touch()
        return ORPHAN if now <= 100 else PRIMARY

    monkeypatch.setattr(cron_timer, "next_run", lambda when, after: float("inf"))
    web2.status = status
    with pytest.raises(SystemExit, match="75"):
        web2.wait(timer=Timer(tmp_path / "skipped", str(tmp_path / "hold"), "daily"))
    assert not web2.run.claim.called


def test_only_the_latest_start_waits(web2: Site) -> None:
    web2.status = lambda now: ORPHAN if now < 100 else PRIMARY
    first, second = web2.start(), web2.start(DUE + 60)
    with pytest.raises(CommandError, match="no primary is known"):
        web2.wait(first)
    assert web2.now == 0
    assert web2.wait(second)


def test_two_starts_on_a_working_primary_both_run(web2: Site) -> None:
    web2.status = lambda now: PRIMARY
    assert [web2.wait(start) for start in (web2.start(), web2.start(DUE + 1))] == [True, True]


def test_without_a_run_path_no_start_waits_for_a_minute(web2: Site) -> None:
    web2.settings.run_path /= "missing"
    web2.status = lambda now: DOWN
    with pytest.raises(CommandError, match="LiteFS is not mounted"):
        web2.wait()
    assert web2.now < 60


def test_the_job_starts_only_after_a_saved_claim(web2: Site) -> None:
    web2.status = lambda now: PRIMARY
    web2.is_held_back = lambda now: now < 10
    web2.run.claim.side_effect = [CommitOutcomeUnknown("No standby."), OperationalError("database is locked"), True]
    assert web2.wait()
    assert web2.now == 20


@pytest.mark.parametrize("status", [PRIMARY, replica()])
@pytest.mark.parametrize("reason", ["fixed primary", "empty database"])
def test_no_claim(web2: Site, status: NodeStatus, reason: str) -> None:
    web2.status = lambda now: status
    web2.settings.has_fixed_primary = reason == "fixed primary"
    web2.tables = [] if reason == "empty database" else ["auth_user"]
    assert web2.wait() == status.is_primary
    assert (web2.now, web2.run.claim.called) == (0, False)


def test_old_starts_are_forgotten(web2: Site, tmp_path: Path) -> None:
    JobStart(["export", "monday"], DUE - 86400, lambda: nullcontext(True))
    web2.start()
    assert [path.stat().st_mtime for path in tmp_path.iterdir()] == [DUE]


def test_a_timer_is_due_when_it_has_fired(tmp_path: Path) -> None:
    os.utime(tmp_path, (DUE, DUE))
    marker = tmp_path / "skipped"
    timer = Timer(marker, "", "daily")
    assert (timer.due, marker.read_text()) == (DUE, "")
    timer.record_miss()
    assert (marker.stat().st_mtime, marker.read_text()) == (DUE, "missed")
    timer.record_start()
    assert (marker.exists(), tmp_path.stat().st_mtime) == (False, DUE)
