"""Requests that use a database that is not on LiteFS, and then save the session."""

from __future__ import annotations

import pytest

from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.other_views import READS, WRITES

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_other_database(start_site: StartSite, server: str) -> None:
    site = start_site(server, {"OTHER_DATABASE": True, "ROOT_URLCONF": "tests.cluster.forwarding.other_views"})
    for node in (site.primary, site.replica):
        assert node.fetch("GET", "/create/").status == 200, site.logs()
    for how in READS:
        reply = site.replica.fetch("GET", f"/other/{how}/")
        assert reply.status == 200, f"{how}\n{site.logs()}"
        assert reply.json["node"] == site.primary.name, how
        # Only that of litefs_django.
        assert reply.json["wrappers"] == 1, how
    for how in WRITES:
        reply = site.replica.fetch("GET", f"/other/{how}/")
        assert (reply.status, "Only partly saved" in reply.text) == (500, True), how
