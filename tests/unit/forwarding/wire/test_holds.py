"""A replica holds writes while the primary waits for a migration. With nodes: tests/cluster/forwarding."""

import time
from typing import Any

import pytest
from django.test import RequestFactory

from litefs_django.deploy import layout
from litefs_django.forwarding.flow import handle
from litefs_django.forwarding.wire import holds
from litefs_django.forwarding.wire.signing import HOP
from litefs_django.forwarding.wire.transport import PrimaryResponse
from tests.unit.forwarding.test_flow import NODES, _on_a_replica, advance, forward  # noqa: F401


@pytest.mark.parametrize(
    ("timeout", "age", "expected"), [(20, None, 60), (20, 30, 30), (20, 55, 20), (20, -1000, 60), (70, 0, 70)]
)
def test_how_long_a_write_is_held(
    settings: Any, monkeypatch: pytest.MonkeyPatch, timeout: int, age: int | None, expected: int
) -> None:
    """`age` is the time that it has spent in this machine's own waiting room."""
    nodes = {name: {"ADDRESS": name, "URL": f"https://{name}"} for name in NODES}
    settings.LITEFS = {**settings.LITEFS, "NODES": nodes, "FORWARDING_TIMEOUT": timeout}
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    headers = {} if age is None else {"X-Request-Start": str(int(time.time()) - age)}
    steps = handle(RequestFactory().post("/", headers=headers), holds_thread=True)

    def hold_each_second() -> None:
        nonlocal now
        while now < 100:
            receipt = holds.receipt(dict(forward(steps).outgoing.headers)[HOP])
            advance(steps, PrimaryResponse(iter(()), 503, "", [(holds.HEADER, receipt)]))
            now += 1

    with pytest.raises(StopIteration) as end:
        hold_each_second()
    assert end.value.value.status_code == 503
    assert now == pytest.approx(expected, abs=2)


def test_only_the_receipt_of_this_request_counts_and_only_with_https() -> None:
    assert holds.is_hold(holds.receipt("hop"), "hop", "https://web2")
    assert not holds.is_hold(holds.receipt("other"), "hop", "https://web2")
    assert not holds.is_hold(holds.receipt("hop"), "hop", "http://web2")


def test_the_deploy_announces_the_same_limit() -> None:
    assert holds.MAX_WAIT == layout.MAX_WAIT
