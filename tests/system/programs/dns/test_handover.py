"""The first deploy's jobs. BIND is the name server of each imitated provider."""

import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from litefs_django.deploy.errors import ProviderError, UnsuitableProvider
from litefs_django.deploy.records import job, name_servers, request, session
from litefs_django.deploy.records.files import Config
from tests.support import name_server
from tests.system.programs.dns.imitations import READ_ONLY_TOKEN, ZONE, Zone
from tests.system.programs.dns.jobs import (
    A6,
    DOWN,
    FORMER,
    OLD,
    OWN,
    SECOND_SERVER,
    STEADY,
    WWW,
    A,
    B,
    bind,
    dig,
    run,
    with_token,
)


@pytest.mark.parametrize("provider", ["ddns", "cloudflare", "hetzner", "digitalocean"])
def test_the_proof_writes_and_leaves_nothing(config: Config, provider: str) -> None:
    before = dig("AXFR", ZONE)
    run("prove", config)
    assert dig("AXFR", ZONE) - before == dig("SOA", ZONE)
    with pytest.raises(ProviderError, match=r"REFUSED|403 Forbidden"):
        run("prove", with_token(config, name_server.READ_ONLY_TOKEN if provider == "ddns" else READ_ONLY_TOKEN))


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(
    ("provider", "ttl", "message"),
    [
        ("scaleway", 60, f"should have A {A}, A {B}, but after 0 s ns.{ZONE} gives no records"),
        ("gandi", 60, "a TTL of 300 s instead of 60 s"),
        ("gandi", 300, "a TTL of 10800 s instead of 300 s"),
    ],
)
def test_a_provider_fails_the_proof(config: Config, zone: Zone, ttl: int, message: str) -> None:
    before = list(zone.records)
    with pytest.raises(ProviderError, match=message):
        run("prove", replace(config, ttl=ttl))
    assert zone.records == before


@pytest.mark.parametrize("provider", ["digitalocean"])
def test_a_bare_domain_that_lexicon_cannot_list(config: Config, zone: Zone) -> None:
    with pytest.raises(UnsuitableProvider, match=f"lists no records, but ns.{ZONE} gives A {OLD}"):
        run("inspect", config)
    zone.remove(name=ZONE)
    with pytest.raises(UnsuitableProvider, match="a domain without www"):
        run("inspect", config)


@pytest.mark.parametrize("provider", ["hetzner"])
def test_a_domain_below_a_wildcard(config: Config, zone: Zone) -> None:
    zone.add(f"*.{ZONE}", "A", OLD)
    assert run("inspect", config, f"shop.{ZONE}") == {}
    run("prove", config)
    run("adopt", config, f"shop.{ZONE}", OWN)
    assert dig(f"shop.{ZONE}") == {A, B}


@pytest.mark.parametrize("provider", ["hetzner"])
def test_actions_as_slow_as_the_slowest_recorded_one(config: Config, zone: Zone) -> None:
    zone.action_time, deadlines = 17, [0.0]

    def start_step(more: int) -> None:
        assert zone.clock <= deadlines[-1]
        deadlines.append(zone.clock + request.STEP_TIMEOUT + more)

    request.parse_result(job.run("adopt", config, ZONE, OWN | {OLD: FORMER}, start_step))
    assert dig(ZONE) == {A, B}


@pytest.mark.parametrize("provider", ["cloudflare"])
def test_name_servers_that_lag(config: Config, zone: Zone, monkeypatch: pytest.MonkeyPatch) -> None:
    zone.is_published, listed, ask = False, [], name_servers.ask

    def ask_and_publish(*question: Any) -> name_servers.Answers:
        answers = ask(*question)
        listed.append({each["content"] for each in zone.find(name=ZONE)})
        zone.publish()
        return answers

    monkeypatch.setattr(name_servers, "ask", ask_and_publish)
    run("adopt", config, ZONE, OWN | {OLD: FORMER})
    assert listed == [{OLD, A, B, A6}] * 2 + [{A, B, A6}] * 2


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("provider", ["ddns"])
def test_a_second_name_server_keeps_the_old_records(
    config: Config, zone: Zone, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    zone.add(f"ns2.{ZONE}", "A", SECOND_SERVER)
    zone.add(ZONE, "NS", f"ns2.{ZONE}.")
    zone.publish()
    with bind(tmp_path / "second", f"@ A {OLD}", SECOND_SERVER):
        with pytest.raises(ProviderError, match=f"ns2.{ZONE} gives A {OLD}(;|$)"):
            run("adopt", config, ZONE, OWN | {OLD: FORMER})
        with pytest.raises(ProviderError, match=f"ns2.{ZONE} gives no records"):
            run("adopt", config, WWW, OWN | {f"{ZONE}.": FORMER})
        run("sync", config, f"mail.{ZONE}", {A: DOWN, B: STEADY})  # it does not stop a failover
    assert dig(WWW) == {f"{ZONE}.", OLD}
    monkeypatch.setattr(name_servers, "_QUERY_TIMEOUT", 1)
    monkeypatch.setattr(session, "PUBLICATION_TIMEOUT", 60)
    run("adopt", config, ZONE, OWN | {OLD: FORMER})  # a server that is down does not count
    assert dig(ZONE) == {A, B}


@pytest.mark.parametrize("provider", ["ddns"])
def test_a_cname_is_replaced_in_one_step(config: Config) -> None:
    seen = []
    request.parse_result(job.run("adopt", config, WWW, OWN | {f"{ZONE}.": FORMER}, lambda _: seen.append(dig(WWW))))
    assert all(seen)
    assert seen[-1] == {A, B}


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("provider", ["cloudflare"])
def test_a_cname_that_cannot_be_restored(config: Config, zone: Zone, monkeypatch: pytest.MonkeyPatch) -> None:
    zone.is_published = False
    monkeypatch.setattr(zone, "conflicts", lambda name, type: type == "CNAME")
    with pytest.raises(ProviderError, match="The old records could not be restored"):
        run("adopt", config, WWW, OWN | {f"{ZONE}.": FORMER})
    assert {each["content"] for each in zone.find(name=WWW)} == set(OWN)


def test_a_silent_name_server_is_not_awaited(zone: Zone, monkeypatch: pytest.MonkeyPatch) -> None:
    zone.add(f"ns2.{ZONE}", "A", SECOND_SERVER)
    zone.add(ZONE, "NS", f"ns2.{ZONE}.")
    zone.publish()
    ask, is_over = name_servers._ask_server, threading.Event()
    monkeypatch.setattr(name_servers, "_ask_server", lambda it, name: is_over.wait() if "2" in it else ask(it, name))
    try:
        assert name_servers.ask(ZONE, ZONE, 3).everywhere == {OLD}
    finally:
        is_over.set()
