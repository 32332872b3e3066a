"""The rules of the health checks "primary", "replica", "readiness" and "liveness". endpoints.py serves them."""

import os
from concurrent.futures import Future
from functools import lru_cache, partial
from pathlib import Path

from litefs_django import node
from litefs_django.conf.directories import real_shared_path
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.health.status.results import NodeStatus
from litefs_django.ipc import shared_mounts
from litefs_django.ipc.node_file import NodeFile, is_litefs_up
from litefs_django.system.errors import OTHER_SUPERVISOR
from litefs_django.system.mount_table import litefs_devices
from litefs_django.system.threads import run_in_thread

_TIMEOUT = 1.0  # seconds for a mount to respond, as in `node.status()`

# The last call that timed out, by process. Checks share it, because each would leave a blocked thread.
_hanging: dict[int, Future[os.stat_result]] = {}

_node_file = lru_cache(maxsize=1)(NodeFile)


def run_check(settings: LiteFSSettings, check: str, max_lag: float | None) -> tuple[NodeStatus, str]:
    """Return the state of this node, and the reason why it fails the check. The reason is empty if it passes."""
    node_file = NodeFile(settings.run_path)
    unknown = NodeStatus(name=settings.cluster.this_name)
    if check == "liveness" and not is_own_litefs(settings):
        return unknown, "litefs_run is not running." if node_file.generation() is None else ""
    status = node.status()
    assert status is not None, "Django skips LiteFSMiddleware if LiteFS is disabled"
    if check == "liveness":
        return status, status.error
    reason = status.error or _role_fault(check, status, max_lag)
    is_following = not reason and not status.is_primary
    reason = _supervisor_fault(settings, check, node_file, is_following=is_following) or reason
    if check == "readiness" and not reason:
        reason = _directory_fault(settings)
    return status, reason


def is_ready(settings: LiteFSSettings, max_lag: float | None) -> bool:
    """Return True if this node passes the check "readiness". Without a reason to report, that is usually quicker."""
    is_mount_ready = quick_readiness(settings) if max_lag is None else None
    if is_mount_ready is None:
        _, reason = run_check(settings, "readiness", max_lag)
        return not reason
    return is_mount_ready and not _directory_fault(settings)


def quick_readiness(settings: LiteFSSettings) -> bool | None:
    """Return True if the node and its databases are ready, False if LiteFS hangs, and None if `run_check` must decide.

    This function makes one request to LiteFS, where `node.status()` makes more than ten.
    """
    node_file = _node_file(settings.run_path)
    generation = node_file.generation()
    if not settings.databases or not is_litefs_up(generation):
        return None
    # The role is unknown here, so assume the one with more rules.
    if _supervisor_fault(settings, "readiness", node_file, is_following=True):
        return None
    try:
        database = _stat(settings.mount_path / settings.databases[0].name)
    except TimeoutError:
        return False
    except OSError:
        return None
    # A node that has a database passes `_role_fault` in either role.
    if database.st_size and database.st_dev in _devices(generation):
        return True
    return None


def _role_fault(check: str, status: NodeStatus, max_lag: float | None) -> str:
    """Return why a node with this role and this lag fails the check, or ""."""
    if check == "primary":
        return "" if status.is_primary else "This node is a replica."
    if status.is_primary:
        return "This node is the primary." if check == "replica" else ""
    if status.lag is None and (check == "replica" or max_lag is not None or not status.positions):
        return "This node has not been in sync with a primary since its LiteFS started."
    if max_lag is not None and status.lag is not None and status.lag > max_lag:
        return f"This node lags {status.lag:.3f} s behind, more than {max_lag:g} s."
    return ""


def _supervisor_fault(settings: LiteFSSettings, check: str, node_file: NodeFile, *, is_following: bool) -> str:
    """Return the fault that the node file shows, or "". Pass `is_following` for a replica without another fault."""
    if node_file.is_stopping():
        return "This node is stopping."
    if is_following and node_file.is_stalled():
        return "This node does not apply the primary's transactions."
    if check == "readiness" and settings.cluster.is_listed and not node_file.is_voting():
        if node_file.generation() is None:
            return OTHER_SUPERVISOR if node_file.has_other_format else "litefs_run is not running."
        # If another node stopped now, there could be no majority.
        return "This node has just started, and does not vote yet."
    return ""


def _directory_fault(settings: LiteFSSettings) -> str:
    paths = [real_shared_path(path) for _, path in settings.shared_directories]
    return shared_mounts.find_fault(paths, _TIMEOUT)


@lru_cache(maxsize=1)
def _devices(generation: int) -> set[int]:
    """Return the devices of LiteFS's mounts. `generation` is only the key of the cache: a restart mounts again."""
    return litefs_devices()


def _stat(path: Path) -> os.stat_result:
    """Ask LiteFS for a database's attributes, which Linux does not cache. Raise TimeoutError if LiteFS hangs."""
    reading = _hanging.get(os.getpid())
    if reading is None or reading.done():
        reading = run_in_thread(partial(os.stat, path))
    try:
        return reading.result(_TIMEOUT)
    except TimeoutError:
        _hanging[os.getpid()] = reading
        raise
