"""Pauses a preloaded process until it may run (DESIGN.md, "Preloading"). on_machine/preloading.py starts it.

The process gets the path of a file. While that file exists, the process uses no database and accepts no request. It
appends the point at which it has paused to the file, as a line.
"""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum

VARIABLE = "LITEFS_PAUSE_FILE"
DISCARDED = "discarded"  # the content of the file once the process has received SIGTERM
_INTERVAL = 0.01  # seconds between two checks of the file


class Point(StrEnum):
    LOADED = "loaded"  # a worker has loaded the site
    CONNECTED = "connected"  # a connection to a database is open, and has not been used


def pause_at_connections() -> None:
    """In a preloaded process, let each thread pause before its first query. Call this before the site loads."""
    if VARIABLE in os.environ:
        from django.db.backends.signals import connection_created  # other processes may need no database

        def on_connection(**kwargs: object) -> None:
            pause(Point.CONNECTED)
            connection_created.disconnect(on_connection)

        connection_created.connect(on_connection, weak=False)


def pause(point: Point, heartbeat: Callable[[], object] = lambda: None) -> None:
    """Return once this process may run; at once unless it is preloaded. Exit if its parent has ended."""
    path = os.environ.get(VARIABLE, "")
    if not os.path.exists(path):
        return
    parent = os.getppid()
    with _reporting(path, point):
        while os.path.exists(path):
            if os.getppid() != parent:
                os._exit(1)  # an orderly exit would wait for paused threads
            heartbeat()
            time.sleep(_INTERVAL)


@contextmanager
def _reporting(path: str, point: Point) -> Iterator[None]:
    """In the main thread, report the point, and let SIGTERM end the process. Other threads do not load the site."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    # gunicorn's handler only sets a flag, which would not end the pause.
    previous = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # The open mode does not create the file again if the pause has just ended.
    with suppress(FileNotFoundError), open(path, "r+", encoding="ascii") as file:
        if file.read() == DISCARDED:  # that handler has run while the site was loading
            signal.raise_signal(signal.SIGTERM)
        file.write(f"{point}\n")
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)
