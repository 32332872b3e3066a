"""When the service asks the provider, and what it reports. tests/system/programs/dns has the providers."""

import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.on_machine import dns_link
from litefs_django.deploy.records import name_servers, service, upkeep
from litefs_django.deploy.records.files import Briefing, Config, State, may_change
from litefs_django.deploy.records.plan import Record, Verdict
from litefs_django.deploy.records.request import Listing
from litefs_django.deploy.this_site import here
from litefs_django.health.supervisor_status import SupervisorStatus

A, B = "192.0.2.1", "192.0.2.2"
CONFIG = Config(provider="p", options={}, ttl=60, zones={"a.test": "a.test"}, machines={"a": [A], "b": [B]}, node="a")
WELL = {A: Verdict.STEADY, B: Verdict.STEADY}


class Bench:
    """`given` has the addresses at the name servers, or None if they do not answer."""

    def __init__(self) -> None:
        self.now = 0
        self.error: ProviderError | None = None
        self.given: list[str] | None = [A, B]
        self.is_proxied = False
        self.keeper = upkeep.DomainKeeper(CONFIG, "a.test")
        self._jobs: list[tuple[int, str]] = []

    def request(self, job: str, config: Config, domain: str, verdicts: dict[str, Verdict]) -> Listing:
        self._jobs.append((self.now, job))
        if self.error:
            raise self.error
        return Listing(domain, [Record("A", it) for it in verdicts if verdicts[it] > Verdict.DOWN], self.is_proxied)

    def ask(self, zone: str, name: str) -> name_servers.Answers:
        if self.given is None:
            raise name_servers.NoAnswer("blocked")
        return name_servers.Answers({"ns": [Record("A", address) for address in self.given]})

    def jobs_until(
        self, end: int, verdicts: Any = WELL, *, may_change: bool = True, tick: int = 1
    ) -> list[tuple[int, str]]:
        self._jobs = []
        while self.now < end:
            self.keeper.step(verdicts, may_change=may_change)
            self.keeper.look()
            self.now += tick
        return self._jobs


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Bench:
    bench = Bench()
    monkeypatch.setattr(upkeep, "request", bench.request)
    monkeypatch.setattr(name_servers, "ask", bench.ask)
    for module in (service, upkeep):
        monkeypatch.setattr(module, "time", Mock(monotonic=lambda: bench.now))
    return bench


@pytest.fixture
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(here, "DNS_PROGRAM", tmp_path / "programs/current")
    for name in ("DNS_STATE", "DNS_BRIEFING"):
        monkeypatch.setattr(here, name, tmp_path / name)


@pytest.mark.slow
def test_requests_of_the_primary(bench: Bench) -> None:
    assert bench.jobs_until(3700) == [(0, "test"), (3600, "test")]
    assert bench.jobs_until(3710, WELL | {B: Verdict.DOWN}) == [(3700, "sync")]
    assert bench.keeper.unpublished == {B}


def test_no_test_delays_a_failover(bench: Bench) -> None:
    bench.jobs_until(10, may_change=False)
    assert bench.jobs_until(200) == [(10, "sync"), (129, "test")]


def test_a_dead_machine_ends_the_pause_after_an_outage(bench: Bench) -> None:
    bench.error = ProviderError("down")
    bench.jobs_until(20000, tick=100)
    bench.error = None
    assert bench.jobs_until(20001) == []
    assert bench.jobs_until(20002, WELL | {B: Verdict.DOWN}) == [(20001, "test")]


def test_the_domains_take_turns(bench: Bench) -> None:
    bench.keeper = upkeep.DomainKeeper(replace(CONFIG, zones=dict.fromkeys("abc", "z")), "b")
    assert bench.jobs_until(15000, tick=100) == [(0, "test"), (3600, "test"), (14400, "test")]


def test_the_name_servers_differ_from_the_provider(bench: Bench) -> None:
    bench.jobs_until(100)
    bench.given = [A]
    assert bench.jobs_until(600) == [(each, "sync") for each in (101, 116, 131, 161, 221, 341, 581)]
    assert (bench.keeper.records, bench.keeper.error) == ({Record("A", A)}, "")
    bench.jobs_until(710)
    assert bench.keeper.error == f"the provider lists A {A}, A {B}, but ns gives A {A}"
    bench.given = [A, B]
    assert (bench.jobs_until(730), bench.keeper.error) == ([], "")


@pytest.mark.parametrize("given", [None, ["203.0.113.1"]])
def test_behind_a_firewall_or_a_proxy_the_listing_counts(bench: Bench, given: list[str] | None) -> None:
    bench.given, bench.is_proxied = given, bool(given)
    assert [time for time, _ in bench.jobs_until(1400)] == [*range(0, 120, 15), 705, 1305]
    assert (bench.keeper.records, bench.keeper.error) == ({Record("A", A), Record("A", B)}, "")


@pytest.mark.exhaustive
@pytest.mark.parametrize("domains", [1, 4])
@pytest.mark.parametrize("state", [{}, {"given": None}, {"given": []}, {"error": ProviderError("down")}])
def test_five_machines_stay_within_the_daily_limit_of_desec(bench: Bench, domains: int, state: dict[str, Any]) -> None:
    vars(bench).update(state)
    config, requests = replace(CONFIG, zones={f"{it}.test": "test" for it in "abcd"[:domains]}), 0
    per_test = 9 if bench.error else 14  # with a temporary record; a refused test ends early
    for machines in (1, 4):
        bench.keeper = upkeep.DomainKeeper(config, "a.test")
        jobs = bench.jobs_until(bench.now + 86400, may_change=machines == 1, tick=20)
        requests += machines * domains * sum(per_test if job == "test" else 3 for _, job in jobs)
    assert requests < 2000


def test_other_machines_only_check_their_token(bench: Bench) -> None:
    assert bench.jobs_until(4000, WELL | {B: Verdict.DOWN}, may_change=False) == [(0, "list"), (3600, "list")]
    assert bench.keeper.records is None


@pytest.mark.parametrize(("retry_after", "times"), [(0, [0, 5, 15, 35, 75, 135, 195]), (100, [0, 100])])
def test_a_failing_provider(bench: Bench, retry_after: int, times: list[int]) -> None:
    bench.error = ProviderError("refused", retry_after)
    assert bench.jobs_until(200, WELL | {B: Verdict.DOWN}) == [(each, "test") for each in times]
    assert bench.keeper.error == "refused"
    bench.error = None
    bench.jobs_until(300)
    assert bench.keeper.error == ""


@pytest.mark.usefixtures("_files")
def test_problems_reach_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    own, link = service.Service(CONFIG), dns_link.DnsLink(Mock(others=[], run_path=here.DNS_STATE.parent))
    link._config.name = "a"
    assert link.update() == []
    here.DNS_PROGRAM.parent.mkdir()
    Briefing(expires=time.monotonic() + 99, may_change=True, views={"b": {"a.test": {A: Verdict.DOWN}}}).write_to(
        here.DNS_BRIEFING
    )
    monkeypatch.setattr(upkeep, "request", Mock(side_effect=ProviderError("expired")))
    own.judge()
    own.keep_records()
    (state := own.judge()).write_to(here.DNS_STATE)
    assert [(each.id, each.message) for each in link.update()] == [
        ("dns-fails", "Cannot read or change the records of a.test at p: expired."),
        ("address-down", "192.0.2.1 does not serve a.test to visitors."),
    ]
    assert not may_change()  # the supervisor does not answer

    replace(state, expires=time.monotonic()).write_to(here.DNS_STATE)
    assert link.update() == []
    monkeypatch.setattr(dns_link, "_RESTART_TIME", 0)
    assert [each.message for each in link.update()] == ["litefs-site-dns.service is not running."]


@pytest.mark.usefixtures("_files")
def test_a_machine_without_the_service(monkeypatch: pytest.MonkeyPatch) -> None:
    link = dns_link.DnsLink(Mock(others=[], run_path=here.DNS_STATE.parent))
    monkeypatch.setattr(dns_link, "_RESTART_TIME", 0)
    assert link.update() == []
    here.DNS_PROGRAM.parent.mkdir()
    assert [each.id for each in link.update()] == ["dns-fails"]


@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize(("is_primary", "ids"), [(True, ["dns-fails"]), (False, [])])
def test_no_address_serves(bench: Bench, is_primary: bool, ids: list[str]) -> None:
    own = service.Service(CONFIG)
    Briefing(expires=time.monotonic() + 99, may_change=is_primary, views={}).write_to(here.DNS_BRIEFING)
    assert own.judge().problems == []
    bench.now = 121
    assert [each.id for each in own.judge().problems] == ids


@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize(("left", "expected"), [(99, True), (0, False)])
def test_the_permit_expires(left: int, expected: bool) -> None:
    assert not may_change()
    Briefing(expires=time.monotonic() + left, may_change=True, views={}).write_to(here.DNS_BRIEFING)
    assert may_change() == expected


@pytest.mark.parametrize("text", ["", "[]", "{}", "null", "<html>"])
def test_an_answer_that_is_no_state(text: str) -> None:
    assert State.parse(text) is None


@pytest.mark.parametrize(
    ("holder", "reachable", "leader", "expected"),
    [
        ("b", "abw", "a", True),
        ("b", "bw", "w", True),
        ("a", "abw", "b", False),
        ("b", "b", "a", False),
        ("b", "abw", None, False),
        (None, "bw", "w", True),
        (None, "abw", "w", False),
        (None, "b", "w", False),
    ],
)
def test_who_is_in_charge(holder: str | None, reachable: str, leader: str | None, expected: bool) -> None:
    lease = Mock(holder=holder, leader=leader, members="abw", reachable=reachable)
    assert dns_link.is_in_charge(SupervisorStatus(node="b", lease=lease), ["a", "b"]) == expected
