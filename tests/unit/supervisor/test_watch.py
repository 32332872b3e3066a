"""A watch whose thread dies. Errors in a check, on real nodes: tests/faults/test_threads.py."""

import threading
from collections.abc import Iterator

import pytest

from litefs_django.supervisor.watch import Watch, restart_dead_watches
from litefs_django.system.threads import Loop
from tests.support.machine import wait_until


class CountingWatch(Watch):
    name = "counting"
    interval = 0.01
    checks = 0

    def check(self) -> None:
        self.checks += 1


@pytest.fixture
def dead(monkeypatch: pytest.MonkeyPatch) -> Iterator[CountingWatch]:
    """Simulated: a real thread dies only outside of a check, for instance without memory."""
    with monkeypatch.context() as patch:
        patch.setattr(Loop, "_run", lambda loop: None)
        watch = CountingWatch().start()
        watch._loop.join()
    yield watch
    watch.stop(timeout=None)


def test_dead_thread_is_replaced_once(dead: CountingWatch, logged: list[str]) -> None:
    restart_dead_watches()
    wait_until(lambda: dead.checks, "it checks again")
    restart_dead_watches()
    assert logged == ["thread counting has died, restarted it"]


def test_no_thread_can_be_started(dead: CountingWatch, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        restart_dead_watches()
    restart_dead_watches()
    wait_until(lambda: dead.checks, "it checks again")


def test_stopped_watch_stays_stopped(logged: list[str]) -> None:
    CountingWatch().start().stop(timeout=None)
    restart_dead_watches()
    assert logged == []


def test_check_may_stop_its_watch(caplog: pytest.LogCaptureFixture) -> None:
    """ReadinessWatch does that after READY=1."""

    class SingleCheck(CountingWatch):
        def check(self) -> None:
            self.stop()
            self.checks += 1

    watch = SingleCheck().start()
    assert watch._loop.join(30)
    assert watch.checks == 1
    assert not caplog.records
