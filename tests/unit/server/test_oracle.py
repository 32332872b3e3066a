"""If the stock worker finishes some traffic within 30 s, ours gives the same responses."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from tests.support.oracle.kinds import KINDS, Request, generate
from tests.support.oracle.replay import INTERFACES, OURS, STOCK, Outcome, replay
from tests.support.verdicts import MachineTooSlow, check_duration

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("interface", INTERFACES)]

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


def compare_in_turn(requests: list[Request], interface: str) -> None:
    stock = replay(requests, interface, STOCK[interface])
    ours = replay(requests, interface, OURS[interface])
    compare(ours, stock)


def burst() -> list[Request]:
    return generate("burst", seed=0, seconds=0)


def mixture_beside_two_reports() -> list[Request]:
    reports = [Request("/view0/0/?compute_for=6"), Request("/view0/1/?compute_for=6")]
    later = [replace(request, delay=request.delay + 0.5) for request in generate("mixture", seed=0, seconds=0.3)]
    return reports + later


# Both together would be more connections than gunicorn's backlog holds.
@pytest.mark.parametrize("traffic", [burst, pytest.param(mixture_beside_two_reports, marks=pytest.mark.exhaustive)])
def test_same_responses(interface: str, traffic: Callable[[], list[Request]]) -> None:
    requests = traffic()
    with ThreadPoolExecutor() as pool:
        ours = pool.submit(replay, requests, interface, OURS[interface])
        stock = pool.submit(replay, requests, interface, STOCK[interface])
    compare(ours.result(), stock.result())


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kind", "seed", "seconds"),
    [
        *((kind, 1, 6) for kind in KINDS if kind != "mixture"),
        # Traffic that waits takes no longer beside other tests, so it can be close to the limit.
        ("service", 5, 26),
        ("streams", 5, 26),
        ("upgrades", 5, 27),
    ],
)
def test_one_kind(interface: str, kind: str, seed: int, seconds: float) -> None:
    compare_in_turn(generate(kind, seed=seed, seconds=seconds), interface)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kind", "seed", "seconds"),
    [("gallery", 5, 18), ("reports", 5, 18), *(("mixture", seed, 6) for seed in (1, 2, 3, 4))],
)
def test_long_computations(interface: str, kind: str, seed: int, seconds: float) -> None:
    compare_in_turn(generate(kind, seed=seed, seconds=seconds), interface)
