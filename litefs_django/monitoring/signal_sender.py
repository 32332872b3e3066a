"""Sends the signals of `litefs_django.signals`, from one process per node.

Each process of the application server starts a thread that waits for the lock on a file in RUN_PATH. The thread that
gets it checks the node and sends what has changed. The kernel releases the lock when its process ends, and another
process takes over. The file contains what was sent last.

With `gunicorn --preload`, the main process loads the application, but must not send. So the thread begins as a timer,
which a fork cancels. The child starts a new timer at once, and the parent only if it gets a request. A fork after the
timer has ended is no start of a worker, and changes nothing.
"""

import json
import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from django.core.signals import request_started
from django.db import connections
from django.dispatch import Signal

from litefs_django import node
from litefs_django.cluster.peers.peers import peers_from_settings
from litefs_django.conf import site_conf
from litefs_django.conf.directories import is_full
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.health.deploy_commands import LOGS, RESTART, with_command
from litefs_django.health.replication import connection_problems
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.status.results import NodeStatus
from litefs_django.ipc.node_file import NodeFile
from litefs_django.signals import became_primary, became_replica, health_changed, primary_changed
from litefs_django.system.file_lock import FileLock, signals_path
from litefs_django.system.json_records import from_json
from litefs_django.system.paths import exists

logger = logging.getLogger("litefs_django.signals")

# Seconds.
_START_DELAY = 5.0  # a server that loads the application before it forks has forked by then
_LOCK_INTERVAL = 1.0
_CHECK_INTERVAL = 0.25
_RETRY_INTERVAL = 10.0
_API_TIMEOUT = 2.0
_UNHEALTHY_TIMEOUT = 5.0  # until a node with problems becomes unhealthy; a failover is faster

_timer: threading.Timer | None = None  # None in a process without receivers
_is_running = False  # True once the timer has ended, and its thread runs `_run`


@dataclass(frozen=True, slots=True)
class LastSignals:
    """The state that was sent last. Values that were not sent since litefs_run started are None."""

    primary: str | None = None
    is_healthy: bool | None = None
    start: str = ""  # the id of a site's own LiteFS, which changes at each of its starts

    @classmethod
    def read(cls, path: Path) -> LastSignals:
        try:
            return from_json(cls, json.loads(path.read_bytes()))
        except ValueError, TypeError:  # empty, or its process was killed while it wrote
            return cls()

    def write(self, path: Path) -> None:
        try:
            path.write_text(json.dumps(asdict(self)))
        except OSError as error:
            logger.warning("Signals may be sent twice: cannot write %s (%s)", path, error.strerror)


def start() -> None:
    """Start the thread of this process if a receiver is connected."""
    signals = (became_primary, became_replica, primary_changed, health_changed)
    if _timer is None and any(signal.has_listeners() for signal in signals):
        _start_timer()


def send_changes(
    sent: LastSignals, status: NodeStatus, problems: tuple[Problem, ...], unhealthy_for: float
) -> LastSignals:
    """Send the signals for all differences between `sent` and the node's state. Return the new state.

    `unhealthy_for` is how long the node has had problems, in seconds.
    """
    # After its restart, a former primary names itself until its lease has expired.
    is_known = status.is_primary or status.primary not in (None, status.name)
    primary = status.primary if is_known else sent.primary
    is_healthy = sent.is_healthy
    if not problems or unhealthy_for >= _UNHEALTHY_TIMEOUT:
        is_healthy = not problems
    if primary != sent.primary:
        if primary == status.name:
            _send(became_primary, status)
        elif sent.primary in (None, status.name):
            _send(became_replica, status)
        _send(primary_changed, status, primary=primary, previous=sent.primary)
    if is_healthy != sent.is_healthy:
        _send(health_changed, status, is_healthy=is_healthy, problems=problems)
    return LastSignals(primary, is_healthy, sent.start)


def _send(signal: Signal, status: NodeStatus, **arguments: Any) -> None:
    try:
        signal.send_robust(sender=None, node=status, **arguments)  # logs the errors of receivers
    finally:
        connections.close_all()


def node_problems(settings: LiteFSSettings, status: NodeStatus) -> Iterator[Problem]:
    """Yield the problems of this node that are visible without asking another node."""
    is_own = is_own_litefs(settings)
    if not is_own and NodeFile(settings.run_path).generation() is None:
        fix = with_command("Restart it.", RESTART, status.name)
        yield Rule.SUPERVISOR_DOWN.problem(f"{status.name}: litefs_run is not running.", status.name, fix)
    if status.error:
        fix = with_command(f"The log of {'LiteFS' if is_own else 'litefs_run'} contains the reason.", LOGS, status.name)
        yield Rule.NODE_DOWN.problem(f"{status.name}: {status.error}", status.name, fix)
    elif is_own and not status.is_primary:
        from litefs_django.health.own_node import replica_problems  # slow, and most servers do not need it

        yield from replica_problems(settings, status.primary, status.lag)
    elif not status.is_primary:
        yield from connection_problems(settings, status.name, status.primary, status.lag)
    if is_full(status.free_space):
        yield Rule.DISK_FULL.problem(f"{status.name}: the disk is full.", status.name)


def _run() -> None:
    """Wait for the lock, and then send the signals. Wait again if the locked file is removed."""
    global _is_running
    _is_running = True
    settings = site_conf.get_settings()
    while True:
        try:
            with closing(FileLock(signals_path(settings.run_path))) as lock:
                # Not a blocking call, which would stop all greenlets of a gevent worker.
                while not lock.acquire(0):
                    time.sleep(_LOCK_INTERVAL)
                _watch(settings, lock.path)
        except Exception:
            logger.exception("Could not check this node, trying again in %g s", _RETRY_INTERVAL)
        time.sleep(_RETRY_INTERVAL)


def sent_since_start(settings: LiteFSSettings, path: Path) -> LastSignals:
    """Return what was sent since the node started."""
    sent = LastSignals.read(path)
    if not is_own_litefs(settings):  # litefs_run empties the file
        return sent
    info = peers_from_settings(settings).find_info(settings.cluster.this_name, _API_TIMEOUT)
    if info is None:  # the file may be from an earlier start, and a repeated signal is better than none
        return LastSignals()
    return sent if sent.start == info.node_id else LastSignals(start=info.node_id)


def _watch(settings: LiteFSSettings, path: Path) -> None:
    """Check the node and send signals until `path`, the locked file with the state that was sent last, is removed."""
    locked = path.stat()
    sent = sent_since_start(settings, path)
    unhealthy_since: float | None = None
    # Once the file is removed, another process can lock a new one.
    while exists(path) and os.path.samestat(path.stat(), locked):
        status = node.status()
        assert status is not None, "Django skips LiteFSMiddleware if LiteFS is disabled"
        problems = tuple(node_problems(settings, status))
        now = time.monotonic()
        if not problems:
            unhealthy_since = None
        elif unhealthy_since is None:
            unhealthy_since = now
        unhealthy_for = 0.0 if unhealthy_since is None else now - unhealthy_since
        state = send_changes(sent, status, problems, unhealthy_for)
        if state != sent:
            state.write(path)
            sent = state
        time.sleep(_CHECK_INTERVAL)


def _start_timer() -> None:
    global _timer
    _timer = threading.Timer(_START_DELAY, _run)
    _timer.name = "litefs-signals"
    _timer.daemon = True
    _timer.start()


def _before_fork() -> None:
    """Stop the timer until the next request. The child inherits the receiver, which `_start_again` needs."""
    if _timer is not None and not _is_running:
        _timer.cancel()
        _timer.join(1)
        request_started.connect(_start_again)


def _after_fork_in_child() -> None:
    if _timer is not None and not _is_running:
        _start_again()


def _start_again(**kwargs: Any) -> None:
    # Of several requests that start at once, only one disconnects the receiver.
    is_first = request_started.disconnect(_start_again)
    if is_first:
        _start_timer()


os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
