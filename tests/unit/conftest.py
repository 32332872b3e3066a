"""Runs tests that are coroutine functions."""

import asyncio
import inspect
import signal
import threading
from collections.abc import Iterator

import pytest

from litefs_django.checks import threads
from litefs_django.conf import site_conf
from litefs_django.jobs import threads as jobs
from tests.unit.simulated_time import JumpingLoop


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    """The event loop of an `async def` test. simulated_time.py has one that does not wait."""
    with asyncio.Runner() as runner:
        yield runner


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if not inspect.iscoroutinefunction(test := pyfuncitem.obj):
        return None
    runner: asyncio.Runner = pyfuncitem._request.getfixturevalue("runner")
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    timeout = None if isinstance(runner.get_loop(), JumpingLoop) else 60
    runner.run(asyncio.wait_for(test(**arguments), timeout))
    return True


@pytest.fixture(autouse=True)
def _read_settings_again() -> None:
    """An earlier test, or a thread that it has started, may have left its own settings in the cache."""
    site_conf.read.cache_clear()


@pytest.fixture(autouse=True)
def _keep_signals() -> Iterator[None]:
    """The programs of all later tests would inherit an ignored signal, and a test that stops one would hang."""
    before = _ignored_signals()
    yield
    added = _ignored_signals() - before
    for number in added:
        signal.signal(number, signal.SIG_DFL)
    assert not added, "The test has left these signals ignored."


def _ignored_signals() -> set[signal.Signals]:
    numbers = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
    return {number for number in numbers if signal.getsignal(number) is signal.SIG_IGN}


@pytest.fixture(autouse=True)
def _hide_older_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """W016 would take the threads of the test runner and of other tests for the site's."""
    older, job_of = set(threading.enumerate()), jobs.job_of
    monkeypatch.setattr(threads, "job_of", lambda thread: "" if thread in older else job_of(thread))
