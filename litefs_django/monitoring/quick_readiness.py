"""Recognizes a ready node with one request to LiteFS. `node.status()` makes more than ten."""

from __future__ import annotations

import os
from concurrent.futures import Future
from functools import lru_cache, partial
from pathlib import Path

from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.system.mount_table import litefs_devices
from litefs_django._litefs.system.node_file import NodeFile, is_litefs_up
from litefs_django._litefs.system.threads import run_in_thread

_TIMEOUT = 1.0  # seconds, as in `node.status()`

# The last call that timed out, by process. Checks share it, because each would leave a blocked thread.
_hanging: dict[int, Future[os.stat_result]] = {}

_node_file = lru_cache(maxsize=1)(NodeFile)


def find_readiness(settings: LiteFSSettings) -> bool | None:
    """Return the result of the check "readiness"; None if only the whole check can decide."""
    node_file = _node_file(settings.run_path)
    generation = node_file.generation()
    if not settings.databases or not is_litefs_up(generation) or node_file.is_stopping() or node_file.is_stalled():
        return None
    if settings.has_lease_process and not node_file.is_voting():
        return None
    try:
        database = _stat(settings.mount_path / settings.databases[0].name)
    except TimeoutError:
        return False
    except OSError:
        return None
    # A node that has a database is ready in either role.
    if database.st_size and database.st_dev in _devices(generation):
        return True
    return None


@lru_cache(maxsize=1)
def _devices(generation: int) -> set[int]:
    return litefs_devices()


def _stat(path: Path) -> os.stat_result:
    """Linux does not cache the attributes of a database, so this shows that LiteFS responds."""
    reading = _hanging.get(os.getpid())
    if reading is None or reading.done():
        reading = run_in_thread(partial(os.stat, path))
    try:
        return reading.result(_TIMEOUT)
    except TimeoutError:
        _hanging[os.getpid()] = reading
        raise
