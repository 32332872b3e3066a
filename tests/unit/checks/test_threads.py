"""W016 names the threads that really run."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from litefs_django.checks import threads


def poll(has_ended: threading.Event) -> None:
    has_ended.wait()


def later() -> None:
    pass


class Scheduler(threading.Thread):
    has_ended: threading.Event

    def run(self) -> None:
        self.has_ended.wait()


def test_each_kind_of_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "_START_TIME", 0.01)
    scheduler, timer = Scheduler(), threading.Timer(3600, later)
    scheduler.has_ended = has_ended = threading.Event()
    started = [scheduler, timer, threading.Thread(target=partial(poll, has_ended))]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(later).result()
        assert list(threads.thread_warnings()) == []
        for thread in started:
            thread.start()
        try:
            (warning,) = threads.thread_warnings()
        finally:
            has_ended.set()
            timer.cancel()
            for thread in started:
                thread.join()
    assert f": {__name__}.Scheduler, {__name__}.later, {__name__}.poll. " in warning.msg
