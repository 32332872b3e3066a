"""The jobs at BIND, and at imitations of Cloudflare and Hetzner. "lexicon" is Lexicon's own code for Cloudflare."""

import socket
from dataclasses import replace

import pytest

from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.records import name_servers, providers, request, session
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.records.plan import Record
from litefs_django.deploy.this_site import here
from tests.support import name_server
from tests.system.programs.dns import imitations
from tests.system.programs.dns.imitations import ZONE, Zone
from tests.system.programs.dns.jobs import A6, DOWN, FORMER, OLD, OWN, STEADY, WWW, A, B, dig, run, with_token

ALL = pytest.mark.parametrize("provider", ["ddns", "cloudflare", "hetzner", "lexicon"])


@ALL
@pytest.mark.parametrize(("domain", "old"), [(ZONE, OLD), (WWW, f"{ZONE}.")])
def test_life_of_a_domain(config: Config, domain: str, old: str) -> None:
    assert run("inspect", config, domain) == {old: 3600}
    assert run("adopt", config, domain, OWN | {old: FORMER}) == {A: 60, B: 60, A6: 60}
    assert run("sync", config, domain, {A: DOWN, A6: DOWN, B: STEADY}) == {B: 60}
    assert run("test", config, domain, {A: DOWN, A6: DOWN, B: DOWN}) == {B: 60}
    assert run("test", config, domain, OWN) == run("inspect", config, domain) == {A: 60, B: 60, A6: 60}
    assert run("list", config, f"mail.{ZONE}") == {A: 3600}


@ALL
def test_a_foreign_record_stays(config: Config) -> None:
    assert set(run("sync", config, ZONE, OWN)) == {OLD, A, B, A6}
    assert set(run("sync", config, ZONE, OWN | {A: DOWN})) == {OLD, B, A6}


@ALL
def test_no_change_without_the_majority(config: Config) -> None:
    here.DNS_BRIEFING.unlink()
    assert run("test", config, ZONE, OWN | {OLD: FORMER}) == {OLD: 3600}


@pytest.mark.parametrize("provider", ["ddns", "cloudflare", "hetzner"])
def test_the_hourly_test_writes(config: Config, provider: str) -> None:
    reader = with_token(config, name_server.READ_ONLY_TOKEN if provider == "ddns" else imitations.READ_ONLY_TOKEN)
    assert run("test", config, ZONE, {OLD: STEADY}) == run("sync", reader, ZONE, {OLD: STEADY}) == {OLD: 60}
    with pytest.raises(ProviderError, match=r"REFUSED|403 Forbidden"):
        run("test", reader, ZONE, {OLD: STEADY})
    here.DNS_BRIEFING.unlink()  # as on the owner's computer
    with pytest.raises(ProviderError, match=r"REFUSED|403 Forbidden"):
        run("rewrite", reader, ZONE, {OLD: STEADY})


@pytest.mark.parametrize(
    ("provider", "address"), [("digitalocean", A), ("lexicon", A), ("ddns", B), ("cloudflare", B), ("hetzner", B)]
)
def test_the_token_is_tested_without_a_record_to_rewrite(config: Config, provider: str, address: str) -> None:
    reader = with_token(config, name_server.READ_ONLY_TOKEN if provider == "ddns" else imitations.READ_ONLY_TOKEN)
    verdicts = {address: STEADY if address == A else DOWN}
    before = dig("AXFR", ZONE) - dig("SOA", ZONE)
    for name in ("rewrite", "test"):
        assert run(name, config, f"mail.{ZONE}", verdicts) == {A: 3600}
        with pytest.raises(ProviderError, match=r"REFUSED|403 Forbidden"):
            run(name, reader, f"mail.{ZONE}", verdicts)
    assert dig("AXFR", ZONE) - dig("SOA", ZONE) == before


@pytest.mark.parametrize("provider", ["ddns"])
def test_the_token_is_tested_below_a_wildcard(config: Config, zone: Zone) -> None:
    zone.add(f"*.{ZONE}", "A", OLD)
    zone.publish()
    assert run("test", config, f"mail.{ZONE}", {B: DOWN}) == {A: 3600}


@pytest.mark.parametrize("provider", ["digitalocean"])
def test_a_token_that_cannot_remove(config: Config, zone: Zone, monkeypatch: pytest.MonkeyPatch) -> None:
    before = list(zone.records)
    with monkeypatch.context() as patch:
        patch.setattr(providers.Domain, "remove", lambda *arguments: True)
        patch.setattr(session, "_LISTING_PAUSES", (0,))
        for _ in range(2):
            with pytest.raises(ProviderError, match="was not removed"):
                run("test", config, f"mail.{ZONE}", {A: STEADY})
    assert len(zone.records) == len(before) + 1
    run("test", config, f"mail.{ZONE}", {A: STEADY})
    assert zone.records == before


@ALL
def test_an_expired_token(config: Config, provider: str) -> None:
    secret = "expired0" * 8
    with pytest.raises(ProviderError, match=r"PeerBadSignature|401 Unauthorized") as raised:
        run("list", with_token(config, f"hmac-sha256:site:{secret}" if provider == "ddns" else secret))
    assert "expired" not in str(raised.value)


@pytest.mark.parametrize("provider", ["cloudflare", "hetzner"])
def test_rate_limit(config: Config, zone: Zone) -> None:
    zone.refusal = 429
    with pytest.raises(ProviderError, match="429 Too Many Requests") as raised:
        run("list", config)
    assert raised.value.retry_after == 300


@pytest.mark.parametrize("provider", ["cloudflare", "hetzner"])
def test_a_cname_returns_after_a_failure(config: Config) -> None:
    with pytest.raises(ProviderError, match="TTL"):
        run("adopt", replace(config, ttl=5), WWW, OWN | {f"{ZONE}.": FORMER})
    assert set(run("inspect", config, WWW)) == {f"{ZONE}."}


@pytest.mark.parametrize("provider", ["cloudflare"])
def test_records_stay_behind_the_proxy(config: Config, zone: Zone) -> None:
    zone.find(name=WWW)[0].update(proxied=True, ttl=1)
    run("adopt", config, WWW, OWN | {f"{ZONE}.": FORMER})
    run("sync", config, WWW, OWN | {A: DOWN})
    run("test", config, WWW, OWN)
    assert [each["proxied"] for each in zone.find(name=WWW)] == [True] * 3


@pytest.mark.parametrize("provider", ["lexicon"])
def test_success_without_a_record_removes_nothing(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(providers.Domain, "add", lambda *arguments: True)
    monkeypatch.setattr(session, "_LISTING_PAUSES", (0,))
    with pytest.raises(ProviderError, match=f"the record A {A} was not added"):
        run("sync", config, ZONE, {A: STEADY, OLD: DOWN})
    assert run("list", config) == {OLD: 3600}


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("provider", ["scaleway"])
def test_a_record_that_is_only_listed_replaces_nothing(config: Config) -> None:
    with pytest.raises(ProviderError, match="should have an address that serves"):
        run("sync", config, f"mail.{ZONE}", {A: DOWN, B: STEADY})
    assert dig(f"mail.{ZONE}") == {A}


@pytest.mark.parametrize("provider", ["cloudflare"])
def test_name_servers_behind_a_firewall(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_servers, "_addresses", lambda server: ["192.0.2.53"])  # this namespace has no route
    with pytest.raises(ProviderError, match="may block port 53"):
        run("inspect", config)
    run("sync", config, ZONE, {A: STEADY, OLD: DOWN})
    assert dig(ZONE) == {A}


@pytest.mark.parametrize("provider", ["ddns"])
def test_through_a_process(config: Config) -> None:
    assert request.request("list", config, ZONE).records == [Record("A", OLD, 3600)]
    with pytest.raises(ProviderError, match="the name server answers REFUSED"):
        request.request("inspect", config, "other.test")
    with pytest.raises(ProviderError, match="must be ALGORITHM:NAME:SECRET"):
        request.request("inspect", with_token(config, "secret"), WWW)


@pytest.mark.parametrize("name", ["list", "adopt"])
def test_a_provider_that_hangs(monkeypatch: pytest.MonkeyPatch, name: request.Job) -> None:
    monkeypatch.setattr(request, "STEP_TIMEOUT", 1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        options = {"auth_token": "t", "pdns_server": f"http://127.0.0.1:{silent.getsockname()[1]}"}
        config = Config(provider="powerdns", options=options, ttl=60, zones={ZONE: ZONE}, machines={})
        with pytest.raises(ProviderError, match="timed out"):
            request.request(name, config, ZONE)
