"""A signal handler's exception in Thread.start(). It can leave a lock taken there."""

import subprocess
import sys
import threading
from types import FrameType
from typing import Any

import pytest

from litefs_django.system.interrupts import start_thread

PROGRAM = """
import os, sys, threading
from concurrent.futures import ThreadPoolExecutor
from litefs_django.system.interrupts import start_thread

def interrupt(frame, event, function):
    if event == "c_return" and frame.f_code is threading.Thread.start.__code__:
        raise KeyboardInterrupt

other_thread = ThreadPoolExecutor(1)
other_thread.submit(os.getpid).result()
sys.setprofile(interrupt)
try:
    start_thread(threading.Thread())
except KeyboardInterrupt:
    other_thread.submit(threading.Thread().start).result(timeout=10)
    print("started", flush=True)
finally:
    os._exit(0)  # Python would wait for a thread that hangs
"""


def test_threads_can_start_after_an_interrupted_start() -> None:
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True) == "started\n"


def test_the_exception_reaches_the_caller_if_the_thread_already_runs() -> None:
    is_running = threading.Event()
    thread = threading.Thread(target=is_running.set)

    def interrupt(frame: FrameType, event: str, function: Any) -> None:
        if event == "c_return" and function.__name__ in ("start_new_thread", "start_joinable_thread"):
            assert is_running.wait(30)
            raise TimeoutError

    sys.setprofile(interrupt)
    try:
        with pytest.raises(TimeoutError):
            start_thread(thread)
    finally:
        sys.setprofile(None)
    thread.join()
