"""A signal handler's exception in Thread.start(). Only Python 3.14 and later can leave a lock taken there."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import os, sys, threading
from concurrent.futures import ThreadPoolExecutor
from litefs_django._litefs.system.interrupts import start_thread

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
