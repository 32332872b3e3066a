"""Visitors in threads, and the check of their visits against the databases.

with Traffic(cluster.nodes) as traffic:
    with traffic.disturbed():  # without it, each request must succeed
        cluster.primary.kill("litefs")
traffic.check(cluster)
"""

import itertools
import math
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from tests.support.cluster import Cluster
from tests.support.endpoint import Endpoint
from tests.support.history import NO_DISTURBANCE, find_wrong
from tests.support.machine import CleanedUp, wait_until
from tests.support.visitor import Outcome, Visit, Visitor, now

Step = Callable[[Visitor, Endpoint], Visit]

_numbers = itertools.count(1)


class Traffic(CleanedUp):
    """A visitor for each endpoint, who repeats `steps` while the context lasts. An endpoint may be listed repeatedly.

    - `steps`: such as `Visitor.write, Visitor.read`. The default is `Visitor.tag`.
    - `pause`: seconds between two requests of a visitor.
    - `roaming`: each request goes to a random endpoint.

    The context begins once a request through each endpoint has succeeded, and ends with the last response.
    """

    def __init__(self, endpoints: Sequence[Endpoint], *steps: Step, pause: float = 0.1, roaming: bool = False) -> None:
        self.name = f"traffic{next(_numbers)}"
        self.endpoints = list(endpoints)
        self.visits: list[Visit] = []
        self.lost: list[Visit] = []  # acknowledged, and missing at the end
        self.disturbance = NO_DISTURBANCE
        self.pause = pause
        self.calm_after = math.inf  # see Visitor
        self.service: Path | None = None  # see Visitor
        self.stopping = threading.Event()
        self._steps = steps or (Visitor.tag,)
        self._is_roaming = roaming
        self._threads: list[threading.Thread] = []

    def start(self) -> None:
        began = now()
        for endpoint in self.endpoints:
            self.add(endpoint, *self._steps)
        self._wait(self.endpoints, began, lambda: self.visits)

    def clean_up(self) -> None:
        self.stopping.set()
        for thread in self._threads:
            thread.join()

    def add(self, endpoint: Endpoint, *steps: Step) -> None:
        """Start another visitor, for example one who only reads."""
        self.in_thread(lambda: self._repeat(endpoint, steps or self._steps))

    def in_thread(self, run: Callable[[], None]) -> None:
        """Run a function that returns when `stopping` is set."""
        self._threads.append(thread := threading.Thread(target=run, daemon=True))
        thread.start()

    def new_visitor(self) -> Visitor:
        """Return a visitor whose rows `check` judges. Add each of its visits to `visits`."""
        return Visitor(f"{self.name}-{next(_numbers)}", self.calm_after, self.service)

    def _repeat(self, endpoint: Endpoint, steps: Sequence[Step]) -> None:
        visitor = self.new_visitor()
        for step in itertools.cycle(steps):
            self.visits.append(visit := step(visitor, random.choice(self.endpoints) if self._is_roaming else endpoint))
            if visit.kind and visit.outcome is Outcome.UNKNOWN:
                # It may still be applied, after a later write of this visitor. So a new visitor continues.
                visitor = self.new_visitor()
            if self.stopping.wait(self.pause):
                return

    def writes(self, since: float = 0.0) -> list[Visit]:
        """Return the writes that began after `since`, and have ended."""
        return [visit for visit in self.visits if visit.kind and visit.began > since]

    def acknowledged(self, since: float = 0.0) -> list[Visit]:
        return [write for write in self.writes(since) if write.outcome is Outcome.ACKNOWLEDGED]

    def wait_for_writes(self, through: Sequence[Endpoint] = (), since: float | None = None) -> Visit:
        """Wait until a write through each endpoint, begun after `since` or now, is acknowledged. Return the last."""
        return self._wait(through or self.endpoints, now() if since is None else since, self.writes)

    def _wait(self, through: Sequence[Endpoint], since: float, visits: Callable[[], list[Visit]]) -> Visit:
        names = {endpoint.name for endpoint in through}

        def first_of_each() -> list[Visit]:
            good = [visit for visit in visits() if visit.began > since and visit.outcome is Outcome.ACKNOWLEDGED]
            first = {visit.asked: visit for visit in reversed(good) if visit.asked in names}
            return list(first.values()) if first.keys() == names else []

        what = f"a request through each of {sorted(names)} succeeds"
        found = wait_until(first_of_each, what, context=lambda: "\n".join(map(str, self.visits[-10:])))
        return max(found, key=lambda visit: visit.ended)

    @contextmanager
    def disturbed(self, *, may_lose: bool = False) -> Iterator[float]:
        """Excuse errors and stale reads from now until writes through all endpoints succeed after the block.

        Yields the time. `may_lose` also excuses lost writes, which are possible without SYNCHRONOUS_MODE.
        """
        began, before = now(), self.disturbance
        yield began
        self.wait_for_writes()
        span = began, now()
        losses = [*before.losses, span] if may_lose else [*before.losses]
        moments = [*before.moments, span]
        self.disturbance = replace(
            before, began=min(before.began, began), settled=now(), losses=losses, moments=moments
        )

    def findings(self, cluster: Cluster) -> list[str]:
        """Stop. Compare the running nodes with each other, and their rows with the responses."""
        self.clean_up()
        cluster.wait_equal()
        rows, *others = [node.tags() for node in cluster.answering]
        counters = dict(cluster.answering[0].query("SELECT name, value FROM cluster_counter"))
        own = [name for name in rows if name.startswith(f"{self.name}-")]
        findings, self.lost = find_wrong(self.visits, own, counters, self.disturbance)
        findings += [f"started {count} times: {name}" for name, count in self.calls().items() if count > 1]
        return [*findings, *(["nodes differ"] if any(other != rows for other in others) else [])]

    def calls(self) -> Counter[str]:
        """Return how often the view of each write has called the service."""
        if self.service is None or not self.service.exists():
            return Counter()
        return Counter(self.service.read_text().split())

    def check(self, cluster: Cluster) -> None:
        """Stop, and fail if there are findings."""
        findings = self.findings(cluster)
        assert not findings, "\n".join(findings[:20])
