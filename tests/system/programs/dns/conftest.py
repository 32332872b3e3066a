from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from litefs_django.deploy import layout
from litefs_django.deploy.records.files import Briefing
from tests.support.network import Network, network_problem
from tests.support.requirements import require


@pytest.fixture(autouse=True)
def _no_way_out() -> Iterator[None]:
    """A mistake must not send a request to a real provider."""
    require(network_problem())
    with Network(1) as network, network.visiting(1):
        yield


@pytest.fixture(autouse=True)
def _may_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "DNS_BRIEFING", tmp_path / "briefing")
    Briefing(expires=time.monotonic() + 300, may_change=True, views={}).write_to(layout.DNS_BRIEFING)
