"""Seeded traffic of an ordinary day. Each kind takes about `seconds` on gunicorn's stock worker, except the bursts."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from tests.support.oracle.site import VIEWS

THREADS = 16


@dataclass(frozen=True)
class Request:
    url: str
    delay: float = 0  # seconds after the start of the traffic
    body: bytes | None = None  # makes it a POST
    upgraded_for: float | None = None  # seconds; makes it a WebSocket


def _split(random: Random, total: float, count: int) -> list[float]:
    weights = [random.uniform(1, 3) for _ in range(count)]
    return [total * weight / sum(weights) for weight in weights]


def _cheap_pages(random: Random, seconds: float) -> Iterator[Request]:
    for page in range(16):
        yield Request(f"/view0/{page}/", delay=random.uniform(0.05, 0.3) * seconds)


def burst(random: Random, seconds: float) -> Iterator[Request]:
    """More cheap requests at once than gunicorn's `worker_connections`."""
    pages = random.choice([1, 20, 1500])
    for number in range(1500):
        yield Request(f"/view0/{number % pages}/")


def posts(random: Random, seconds: float) -> Iterator[Request]:
    for cost in _split(random, seconds * THREADS / 2, 200):
        (size,) = random.choices([100, 20_000, 1_000_000], weights=[40, 9, 1])
        yield Request(f"/view1/0/?wait={cost:f}", body=random.randbytes(size))


def gallery(random: Random, seconds: float) -> Iterator[Request]:
    for page, cost in enumerate(_split(random, seconds, 60)):
        yield Request(f"/view2/{page}/?compute={cost:f}")


def reports(random: Random, seconds: float) -> Iterator[Request]:
    """Long reports and cheap pages in one view."""
    count = random.randint(2, 4)
    for page in range(count):
        yield Request(f"/view0/{page}/?compute={seconds / count:f}")
    yield from _cheap_pages(random, seconds)


def service(random: Random, seconds: float) -> Iterator[Request]:
    """One path that waits for another service."""
    for cost in _split(random, seconds * THREADS, random.randint(100, 250)):
        yield Request(f"/view3/0/?wait={cost:f}")


def views(random: Random, seconds: float) -> Iterator[Request]:
    """Three waves on several views, which compute and wait."""
    for page, cost in enumerate(_split(random, seconds, 90)):
        view = random.randrange(VIEWS)
        delay = random.randrange(3) * seconds / 4
        yield Request(f"/view{view}/{page}/?compute={cost:f}&wait={cost * view:f}", delay=delay)


def pictures(random: Random, seconds: float) -> Iterator[Request]:
    for page, cost in enumerate(_split(random, seconds, 40)):
        yield Request(f"/view4/{page}/?resize={cost:f}")


def allocations(random: Random, seconds: float) -> Iterator[Request]:
    for page, times in enumerate(_split(random, seconds * 400, 20)):
        yield Request(f"/view5/{page}/?allocate={times:f}")


def clients(random: Random, seconds: float) -> Iterator[Request]:
    """Two visits to a view with costly state for each thread. Under ASGI, each request builds that state."""
    count = random.randint(30, 40)
    for delay in (0, seconds / 2):
        for page in range(count):
            yield Request(f"/view6/{page}/?connect={seconds / count / 2:f}&wait=0.02", delay=delay)


def streams(random: Random, seconds: float) -> Iterator[Request]:
    for duration in _split(random, seconds * THREADS * 0.7, 40):
        yield Request(f"/stream/?seconds={duration:f}&size={random.choice([20, 5000, 200_000])}")
    yield from _cheap_pages(random, seconds)


def upgrades(random: Random, seconds: float) -> Iterator[Request]:
    """Long WebSockets, and more short ones than the remaining threads."""
    for _ in range(10):
        yield Request("/socket/", upgraded_for=seconds)
    for duration in _split(random, seconds * 3, 20):
        yield Request("/socket/", delay=0.1, upgraded_for=duration)
    yield from _cheap_pages(random, seconds)


_PARTS = (posts, gallery, reports, service, views, pictures, allocations, clients, streams, upgrades)


def mixture(random: Random, seconds: float) -> Iterator[Request]:
    for part, share in zip(_PARTS, _split(random, seconds, len(_PARTS)), strict=True):
        yield from part(random, share)


KINDS: dict[str, Callable[[Random, float], Iterator[Request]]] = {
    kind.__name__: kind for kind in (burst, *_PARTS, mixture)
}


def generate(kind: str, *, seed: int, seconds: float) -> list[Request]:
    random = Random(f"{kind} {seed}")
    requests = list(KINDS[kind](random, seconds))
    random.shuffle(requests)
    return requests
