"""The gate's decisions, with a fake clock."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from litefs_django.server import admission, watchdog
from litefs_django.server.admission import BURST, OVERLOAD_TIMEOUT, Gate
from litefs_django.server.routes import View
from litefs_django.server.ticket import Ticket

MAX_WAITING = 200


class Site:
    def __init__(self, monkeypatch: pytest.MonkeyPatch, threads: int = 4) -> None:
        self.now = 1000.0
        self.load = 1.0  # of each running request
        self.is_behind = False
        self.gate = Gate(threads, MAX_WAITING, 100, lambda: self.is_behind)
        self.running: list[Ticket] = []
        self.refused: list[Ticket] = []
        monkeypatch.setattr(admission, "time", SimpleNamespace(monotonic=lambda: self.now, sleep=lambda _: None))
        monkeypatch.setattr(Ticket, "cpu_time", lambda _: self.now * self.load)

    def wait(self, seconds: float) -> None:
        for _ in range(int(seconds * 4)):
            self.now += 0.25
            self.gate._dispatch()

    def visit(self, path: str, count: int = 1) -> None:
        """The first letter of the path is the view."""
        for _ in range(count):
            self.enqueue(Ticket(View(path[0]), path, may_run_alone=path.startswith("GET ")))

    def enqueue(self, ticket: Ticket) -> Ticket:
        def decide(may_run: bool) -> None:
            if may_run:
                self.running.append(ticket)
            else:
                self.refused.append(ticket)
                self.gate.close(ticket)

        if self.gate.open(ticket):
            self.gate.enqueue(ticket, decide)
        else:
            self.refused.append(ticket)
        return ticket

    def finish(self, count: int = 1) -> str:
        """Return the paths of the oldest requests."""
        paths = []
        for _ in range(count):
            ticket = self.running.pop(0)
            self.gate.close(ticket)
            paths.append(ticket.path)
        return " ".join(paths)

    def overload(self) -> None:
        self.visit("a", 5)
        self.wait(BURST + OVERLOAD_TIMEOUT + 0.25)
        self.refused.pop()


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Site:
    return Site(monkeypatch)


def test_views_and_their_paths_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(monkeypatch, threads=1)
    site.visit("a1", 4)
    site.visit("a2")
    site.visit("b", 2)
    assert site.finish(7) == "a1 a1 b a2 b a1 a1"


@pytest.mark.parametrize(("load", "expected"), [(0.1, 5), (0.001, 8)])
def test_more_requests_run_only_beside_those_that_wait(site: Site, load: float, expected: int) -> None:
    site.load = load
    for number in range(20):
        site.visit(f"a{number}")
    site.wait(10)
    assert len(site.running) == expected


def test_another_path_and_another_view_pass_a_crowd(site: Site) -> None:
    for path in ("a1", "a2", "b"):
        site.visit(path, 10)
    assert [ticket.path for ticket in site.running] == ["a1"] * 4 + ["a2", "b"]


def test_a_stream_counts_while_it_computes(site: Site) -> None:
    site.visit("a", 20)
    for _ in range(5):
        for ticket in site.running:
            site.gate.respond(ticket)
        site.wait(1)
    assert len(site.running) == 5


def test_new_connections_come_before_more_threads(site: Site) -> None:
    site.is_behind = True
    site.visit("a", 3)
    site.visit("b")
    assert [ticket.path for ticket in site.running] == ["a", "b"]
    site.is_behind = False
    site.wait(0.25)
    assert len(site.running) == 4


@pytest.mark.parametrize(("threads", "expected"), [(4, [8, 8, 4, 2, 1, 1]), (1, [1, 0, 0, 0, 0, 0])])
def test_views_that_hang_leave_slots(monkeypatch: pytest.MonkeyPatch, threads: int, expected: list[int]) -> None:
    site = Site(monkeypatch, threads)
    site.load = 0
    for view in "abcdef":
        for number in range(10):
            site.visit(f"{view}{number}")
        site.wait(5)
    assert [sum(it.view.name == view for it in site.running) for view in "abcdef"] == expected


def test_only_a_lasting_overload_is_refused(site: Site) -> None:
    site.visit("a", 100)
    site.wait(30)
    assert site.refused == []
    site.wait(4)
    assert len(site.refused) == 96
    site.visit("a", 10)
    site.visit("b", 10)
    site.wait(4)
    assert [ticket.path for ticket in site.refused] == ["a"] * 106


def test_a_crawler_does_not_starve_a_popular_path(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(monkeypatch, threads=1)
    for path in ("a1", "a", "a2", "a3"):
        site.visit(path)
    site.wait(4)
    site.visit("a")
    assert site.finish(2) == "a1 a"


def test_an_overload_ends(site: Site) -> None:
    site.overload()
    site.wait(11)
    site.visit("a", 10)
    site.wait(30)
    assert site.refused == []


def test_a_full_queue_is_an_overload(site: Site) -> None:
    site.visit("a", 4 + MAX_WAITING + 1)
    site.visit("b", 2)
    assert len(site.refused) == 1
    site.wait(4)
    assert len(site.refused) == MAX_WAITING + 1


@pytest.mark.parametrize("paths", [("a", "a"), ("a1", "a2")])
@pytest.mark.parametrize(("seconds", "first"), [(1, 0), (4, 1)])
def test_in_a_long_queue_the_newest_goes_first(
    monkeypatch: pytest.MonkeyPatch, paths: tuple[str, str], seconds: int, first: int
) -> None:
    site = Site(monkeypatch, threads=1)
    site.visit("a")
    tickets = [site.enqueue(Ticket(View("a"), path)) for path in paths]
    site.wait(seconds)
    site.finish()
    assert site.running == [tickets[first]]


def test_the_wait_on_another_node_counts_only_in_an_overload(site: Site) -> None:
    site.overload()
    site.visit("b")
    forwarded = [site.enqueue(Ticket(View(view), view, waited_before=OVERLOAD_TIMEOUT - 1)) for view in "ab"]
    site.wait(1.5)
    assert site.refused == forwarded[:1]


def test_a_worker_that_stops_answers_each_request(site: Site) -> None:
    site.visit("a", 10)
    site.gate.stop_within(20)
    site.wait(15)
    assert site.refused == []
    site.wait(4)
    assert len(site.refused) == 6


def test_a_worker_that_replaces_itself_answers_each_request(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "os", Mock())  # no signal, and no exit
    monkeypatch.setattr(watchdog, "time", SimpleNamespace(sleep=site.wait))
    monkeypatch.setattr(watchdog, "_describe", repr)
    worker = Mock(cfg=SimpleNamespace(graceful_timeout=20))
    site.visit("a", 10)
    watchdog.Watchdog(site.gate, worker, None)._replace_worker("requests hang", site.running)
    assert len(site.refused) == 6


def test_a_crowd_on_a_heavy_page_gets_few_threads(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "_PROCESSORS", 2)
    site.visit("a", 20)
    site.gate.respond(site.running[0])
    site.finish(4)
    assert len(site.running) == 4
    site.wait(BURST)
    site.finish(4)
    assert len(site.running) == 2


def test_many_active_requests_count_as_a_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(monkeypatch, threads=30)
    site.visit("a", 20)
    site.wait(BURST)
    site.visit("a", 11)
    site.wait(4)
    assert (len(site.running), len(site.refused)) == (20, 11)


def test_endless_loops_do_not_take_all_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(monkeypatch, threads=16)
    for _ in range(10):
        site.visit("a1")
        site.wait(3)
    site.visit("a2", 4)
    assert [ticket.path for ticket in site.running] == ["a1"] * 8 + ["a2"] * 4


@pytest.mark.parametrize(("seconds", "expected"), [(0.01, 17), (1.0, 40)])
def test_an_overload_gets_many_threads_only_if_its_page_waits(
    monkeypatch: pytest.MonkeyPatch, seconds: float, expected: int
) -> None:
    site = Site(monkeypatch, threads=40)
    monkeypatch.setattr(Ticket, "cpu_time", lambda _: 0.005)
    site.visit("a")
    site.now += seconds
    site.gate.respond(site.running[0])
    site.visit("a", 150)
    site.now += BURST
    site.finish(40)
    assert len(site.running) == expected


def test_a_parked_request_leaves_its_slot_and_returns(site: Site) -> None:
    site.visit("a", 5)
    first = site.running[0]
    with site.gate.parked(first):
        assert len(site.running) == 5
        assert first not in site.gate.admitted(), "the watchdog would count it as hanging"
        site.wait(100)
    assert first in site.gate.admitted()
    assert (first.has_slot, first.began) == (True, site.now)


def test_a_request_that_ends_while_it_is_parked_stays_closed(site: Site) -> None:
    site.visit("a")
    with site.gate.parked(site.running[0]):
        site.finish()
    assert site.gate.admitted() == []


def test_nothing_starts_beside_a_parked_request_with_one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(monkeypatch, threads=1)
    site.visit("a")
    with site.gate.parked(site.running[0]):
        site.visit("b")
        assert len(site.running) == 1
