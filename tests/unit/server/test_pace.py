"""When the gate runs one page at a time, with a fake clock."""

from types import SimpleNamespace

import pytest

from litefs_django.server import pace
from tests.unit.server.test_admission import Site

VISITORS = 8
STEP = 0.002  # seconds between two responses


class BusySite(Site):
    def __init__(self, monkeypatch: pytest.MonkeyPatch, method: str = "GET") -> None:
        super().__init__(monkeypatch, threads=16)
        self.path = f"{method} /"
        self.cpu_time = 0.0
        monkeypatch.setattr(pace, "time", SimpleNamespace(process_time=lambda: self.cpu_time))
        self.visit(self.path, VISITORS)

    def serve(self, seconds: float, *, load_alone: float, load_together: float) -> float:
        """Return the share of the time in which only one request runs."""
        steps = int(seconds / STEP)
        steps_alone = 0
        for _ in range(steps):
            is_alone = len(self.running) == 1
            if is_alone:
                steps_alone += 1
            self.now += STEP
            self.cpu_time += STEP * (load_alone if is_alone else load_together)
            self.finish()
            self.visit(self.path)
            self.gate._dispatch()
        return steps_alone / steps


def test_pages_that_compute_run_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    assert BusySite(monkeypatch).serve(5, load_alone=0.9, load_together=0.9) > 0.9


def test_writes_run_together(monkeypatch: pytest.MonkeyPatch) -> None:
    assert BusySite(monkeypatch, "POST").serve(1, load_alone=0.9, load_together=0.9) == 0


def test_pages_that_wait_run_together(monkeypatch: pytest.MonkeyPatch) -> None:
    assert BusySite(monkeypatch).serve(1, load_alone=0.1, load_together=0.4) == 0
    assert BusySite(monkeypatch).serve(20, load_alone=0.2, load_together=0.9) < 0.04


def test_later_pages_can_use_several_processors(monkeypatch: pytest.MonkeyPatch) -> None:
    site = BusySite(monkeypatch)
    site.serve(1, load_alone=0.9, load_together=0.9)
    site.serve(2, load_alone=0.9, load_together=2)
    assert site.serve(1, load_alone=0.9, load_together=2) == 0


def test_a_slow_page_delays_the_others_for_one_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    site = BusySite(monkeypatch)
    site.serve(0.2, load_alone=0.9, load_together=0.9)
    assert len(site.running) == 1
    assert site.gate._dispatcher.interval == pace.TURN
    site.now += pace.TURN + STEP
    site.cpu_time += pace.TURN
    site.gate._dispatch()
    assert len(site.running) == VISITORS
