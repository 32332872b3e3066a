"""If the stock worker finishes some traffic within 30 s, ours gives the same responses."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from tests.support.oracle.kinds import Request, generate
from tests.support.oracle.replay import INTERFACES, OURS, STOCK, Outcome, replay
from tests.support.variants import exhaustive
from tests.support.verdicts import MachineTooSlow, check_duration

pytestmark = pytest.mark.slow

LIMIT = 30


def compare(ours: Outcome, stock: Outcome) -> None:
    check_duration(stock.seconds, below=LIMIT)
    if stock.seconds >= LIMIT:
        return  # a lasting overload on this machine, which `check_duration` reports
    if any("ServerDisconnectedError" in status or "reset by peer" in status for status in stock.statuses):
        # gunicorn closes a connection whose request is seconds late. If the request has just arrived, the client sees
        # a reset. There is then nothing to compare with.
        raise MachineTooSlow("The stock worker has closed a connection.")
    assert set(stock.statuses) <= {"101", "200"}, stock.log
    assert ours.statuses == stock.statuses, f"{ours.seconds:.1f} s, stock {stock.seconds:.1f} s\n{ours.log}"
    assert ours.answers == stock.answers
    assert not ours.was_replaced, ours.log


def compare_side_by_side(requests: list[Request], *interfaces: str) -> None:
    with ThreadPoolExecutor(2 * len(interfaces)) as pool:
        ours = [pool.submit(replay, requests, interface, OURS[interface]) for interface in interfaces]
        stock = [pool.submit(replay, requests, interface, STOCK[interface]) for interface in interfaces]
    for our_replay, stock_replay in zip(ours, stock, strict=True):
        compare(our_replay.result(), stock_replay.result())


def burst() -> list[Request]:
    return generate("burst", seed=0, seconds=0)


def mixture_beside_two_reports() -> list[Request]:
    reports = [Request("/view0/0/?compute_for=6"), Request("/view0/1/?compute_for=6")]
    later = [replace(request, delay=request.delay + 0.5) for request in generate("mixture", seed=0, seconds=0.3)]
    return reports + later


def mixture() -> list[Request]:
    """Each kind has as many requests as it has alone, and waits behind the others."""
    return generate("mixture", seed=1, seconds=6)


def gallery_beside_reports() -> list[Request]:
    """They share the GIL, so the gallery's queue and each report last for more than half of the limit."""
    return generate("gallery", seed=5, seconds=13) + generate("reports", seed=5, seconds=5)


# Each server needs a core. A burst and a mixture together would be more connections than gunicorn's backlog holds.
@pytest.mark.alone
@pytest.mark.parametrize("interface", INTERFACES)
@pytest.mark.parametrize(
    "traffic", [burst, exhaustive(mixture_beside_two_reports), exhaustive(mixture), exhaustive(gallery_beside_reports)]
)
def test_same_responses(interface: str, traffic: Callable[[], list[Request]]) -> None:
    compare_side_by_side(traffic(), interface)


@pytest.mark.exhaustive
@pytest.mark.alone
def test_traffic_that_waits() -> None:
    """It is close to the limit, but needs little processor time. So all kinds run at once."""
    kinds = {"service": 26, "streams": 26, "upgrades": 27}
    with ThreadPoolExecutor(len(kinds)) as pool:
        traffic = [generate(kind, seed=5, seconds=seconds) for kind, seconds in kinds.items()]
        for comparison in [pool.submit(compare_side_by_side, requests, *INTERFACES) for requests in traffic]:
            comparison.result()
