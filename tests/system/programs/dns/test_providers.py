"""The jobs at BIND, and at imitations of Cloudflare and Hetzner. "lexicon" is Lexicon's own code for Cloudflare."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import requests

from litefs_django.deploy import layout
from litefs_django.deploy.errors import ProviderError
from litefs_django.deploy.records import job, providers, request
from litefs_django.deploy.records.files import Config
from litefs_django.deploy.records.plan import Record, Verdict
from tests.support import name_server
from tests.support.local_server import LocalServer
from tests.support.machine import wait_until
from tests.system.programs.dns import imitations
from tests.system.programs.dns.imitations import ZONE, Zone

FORMER, DOWN, _, _, STEADY = Verdict
WWW, A, B, A6, OLD = f"www.{ZONE}", "192.0.2.1", "192.0.2.2", "2001:db8::1", "198.51.100.1"
OWN = dict.fromkeys((A, B, A6), STEADY)
ALL = pytest.mark.parametrize("provider", ["ddns", "cloudflare", "hetzner", "lexicon"])


@pytest.fixture
def zone() -> Zone:
    zone = Zone()
    zone.add(ZONE, "A", OLD)
    zone.add(WWW, "CNAME", f"{ZONE}.")
    zone.add(f"mail.{ZONE}", "A", A)
    return zone


@pytest.fixture
def config(provider: str, zone: Zone, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Config]:
    config = Config(provider=provider, options={}, ttl=60, zones={}, machines={})
    if provider == "ddns":
        lines = "\n".join(f"{each['name']}. {each['type']} {each['content']}" for each in zone.records)
        config = replace(config, options={"auth_token": name_server.TOKEN, "ddns_server": "127.0.0.1"})
        command = name_server.named_command(tmp_path / "bind", ZONE, lines)
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as named:
            try:
                wait_until(lambda: "zone" in job.run("list", config, ZONE, {}, bool), "BIND answers")
                yield config
            finally:
                named.kill()
        return
    if provider == "lexicon":
        config = replace(config, provider="cloudflare")
        monkeypatch.setattr(providers, "Cloudflare", providers.Domain)
    api = imitations.Hetzner if provider == "hetzner" else imitations.Cloudflare
    with LocalServer(type("Api", (api,), {"zone": zone})) as server:
        send = requests.request

        def send_to_imitation(method: str, url: str, **options: Any) -> requests.Response:
            path = url.removeprefix("https://api.cloudflare.com/client/v4")
            return send(method, server.url + path.removeprefix("https://api.hetzner.cloud/v1/zones"), **options)

        monkeypatch.setattr("dns.resolver.resolve", lambda *arguments, **options: ["Ada.NS.cloudflare.com."])
        monkeypatch.setattr(requests, "request", send_to_imitation)
        zones = dict.fromkeys((ZONE, WWW, f"mail.{ZONE}"), ZONE)
        monkeypatch.setattr("lexicon._private.providers.hetzner.sleep", bool)
        yield replace(config, options={"auth_token": imitations.TOKEN}, zones=zones)


def run(name: request.Job, config: Config, domain: str = ZONE, verdicts: Any = None) -> dict[str, int | None]:
    """Return the TTL of each record after the job."""
    result = job.run(name, config, domain, verdicts or {}, bool)
    if "error" in result:
        raise ProviderError(result["error"], result["retry_after"])
    assert result["zone"] == ZONE
    return {Record(**each).address: each["ttl"] for each in result["records"]}


def with_token(config: Config, token: str) -> Config:
    return replace(config, options={**config.options, "auth_token": token})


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
    layout.DNS_BRIEFING.unlink()
    assert run("test", config, ZONE, OWN | {OLD: FORMER}) == {OLD: 3600}


@pytest.mark.parametrize("provider", ["ddns", "cloudflare", "hetzner"])
def test_the_hourly_test_writes(config: Config, provider: str) -> None:
    reader = with_token(config, name_server.READ_ONLY_TOKEN if provider == "ddns" else imitations.READ_ONLY_TOKEN)
    assert run("test", config, ZONE, {OLD: STEADY}) == run("sync", reader, ZONE, {OLD: STEADY}) == {OLD: 60}
    with pytest.raises(ProviderError, match=r"REFUSED|403 Forbidden"):
        run("test", reader, ZONE, {OLD: STEADY})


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
    monkeypatch.setattr(job, "_LISTING_PAUSES", (0,))
    with pytest.raises(ProviderError, match=f"the record A {A} was not added"):
        run("sync", config, ZONE, {A: STEADY, OLD: DOWN})
    assert run("list", config) == {OLD: 3600}


@pytest.mark.parametrize(("provider", "others"), [("cloudflare", []), ("hetzner", ["ada.ns.cloudflare.com."])])
def test_name_servers_of_another_provider(config: Config, others: list[str]) -> None:
    assert job.run("inspect", config, WWW, {}, bool)["other_name_servers"] == others


@pytest.mark.parametrize("provider", ["ddns"])
def test_through_a_process(config: Config) -> None:
    assert request.request("inspect", config, WWW) == request.Listing(ZONE, [Record("CNAME", f"{ZONE}.", 3600)], [])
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
        with pytest.raises(ProviderError, match="no answer within"):
            request.request(name, config, ZONE)
