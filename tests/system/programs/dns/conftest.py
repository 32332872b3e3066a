import os
import re
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import dns.resolver
import pytest
import requests

from litefs_django.deploy.records import providers, session
from litefs_django.deploy.records.files import Briefing, Config
from litefs_django.deploy.this_site import here
from tests.support import name_server
from tests.support.local_server import LocalServer
from tests.support.network import Network, network_problem
from tests.support.requirements import require
from tests.system.programs.dns.imitations import APIS, TOKEN, ZONE, Api, Zone
from tests.system.programs.dns.jobs import OLD, WWW, A, bind


@pytest.fixture(autouse=True)
def _no_way_out() -> Iterator[None]:
    """A mistake must not send a request to a real provider."""
    require(network_problem())
    with Network(1) as network, network.visiting(1):
        yield


@pytest.fixture(autouse=True)
def _may_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(here, "DNS_BRIEFING", tmp_path / "briefing")
    Briefing(expires=time.monotonic() + 300, may_change=True, views={}).write_to(here.DNS_BRIEFING)


@pytest.fixture(autouse=True)
def _local_resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns.resolver, "Resolver", partial(dns.resolver.Resolver, os.devnull))
    monkeypatch.setattr(session, "_PAUSE", 0.05)
    monkeypatch.setattr(session, "_GLANCE", 20)  # the machine may be busy


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ask the name servers only once."""
    monkeypatch.setattr(session, "PUBLICATION_TIMEOUT", 0)
    monkeypatch.setattr(session, "_SYNC_TIMEOUT", 0)


@pytest.fixture
def zone(tmp_path: Path) -> Iterator[Zone]:
    zone = Zone()
    zone.add(ZONE, "A", OLD)
    zone.add(WWW, "CNAME", f"{ZONE}.")
    zone.add(f"mail.{ZONE}", "A", A)
    with bind(tmp_path / "bind", ""):
        zone.publish()
        yield zone


@pytest.fixture
def config(provider: str, zone: Zone, monkeypatch: pytest.MonkeyPatch) -> Iterator[Config]:
    """The provider "lexicon" is Lexicon's own code for Cloudflare."""
    options = {
        "ddns": {"auth_token": name_server.TOKEN, "ddns_server": "127.0.0.1"},
        "gandi": {"auth_token": TOKEN, "api_protocol": "rest"},
        "scaleway": {"auth_secret_key": TOKEN},
    }.get(provider, {"auth_token": TOKEN})
    if provider == "lexicon":
        provider = "cloudflare"
        monkeypatch.setattr(providers, "Cloudflare", providers.Domain)
    with LocalServer(type("Api", (APIS.get(provider, Api),), {"zone": zone})) as server:
        send = requests.request

        def send_to_imitation(method: str, url: str, **options: Any) -> requests.Response:
            return send(method, re.sub(r"https://[^/]+(/client/v4|/v1/zones)?", server.url, url), **options)

        monkeypatch.setattr(requests, "request", send_to_imitation)
        monkeypatch.setattr("lexicon._private.providers.hetzner.sleep", zone.sleep)
        yield Config(provider=provider, options=options, ttl=60, zones={ZONE: ZONE}, machines={})
