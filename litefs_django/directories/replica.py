"""Gives this node the primary's changes: it waits a moment for replication, and then reads from the primary.

LiteFS applies nothing while any read on this node blocks it. That may be the transaction of the very view that uses
the file, so a longer wait would only end with a timeout.

A *key* is a directory's name with a path (tree.py), like "media/a.png", or the id of a content.
"""

import math
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import NamedTuple

from litefs_django import node
from litefs_django.cluster.peers.peers import Peers
from litefs_django.conf import site_conf
from litefs_django.directories import primary_tree
from litefs_django.directories.database import NAME
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.errors import LiteFSApiError, MountError
from litefs_django.system.waiting import wait_for

# Seconds.
_REPLICATION_TIMEOUT = 0.25  # for replication, before the primary is asked
_ASK_INTERVAL = 1.0  # after the primary's server has not answered
_ANSWER_TIMEOUT = 1.0  # for the primary's LiteFS to send its positions
_CATCH_UP_TIMEOUT = 5.0
_PAUSE_AFTER_TIMEOUT = 10.0  # in which `catch_up` does not ask the same primary again

# An answer is reused for this multiple of the request's duration, so requests take at most a tenth of the time.
_REUSE_FACTOR = 10
_MAX_REUSE = 3.0  # seconds

_MAX_KEYS = 1000  # visitors can ask for any number of missing names


class Backlog:
    """The keys that this node reads from the primary until it has the transaction `txid`.

    A key includes all paths below it. `publish` gets each new `txid`, which is 0 without any keys. Only the
    process that serves the mounts sets that function. Thread-safe.
    """

    def __init__(self) -> None:
        self.publish: Callable[[int], None] = lambda txid: None
        self.stalled_at: int | None = None  # this node's TXID when the last key was added
        self._txid = 0
        self._keys: set[str] = set()
        self._lock = threading.RLock()

    def add(self, keys: Iterable[str], txid: int, own_txid: int) -> None:
        with self._lock:
            for key in keys:
                # Beyond the limit, read the whole shared directory from the primary.
                directory, _, _ = key.partition("/")
                self._keys.add(key if len(self._keys) < _MAX_KEYS else directory)
            self.stalled_at = own_txid
            if txid > self._txid:
                self._txid = txid
                self.publish(txid)

    def has(self, key: str) -> bool:
        """Return True if the key or a parent is listed. First empty the backlog if this node has caught up."""
        if not self._keys:
            return False
        own_txid = math.inf if node.is_primary() else _own_txid()
        with self._lock:
            if own_txid >= self._txid:
                self.clear()
            while key and key not in self._keys:
                key, _, _ = key.rpartition("/")
        return bool(key)

    def is_empty(self) -> bool:
        return not self._keys

    def clear(self) -> None:
        with self._lock:
            self._keys.clear()
            self.stalled_at = None
            self._txid = 0
            self.publish(0)


backlog = Backlog()


class _Answer(NamedTuple):
    """The primary's TXID of each database, which may be used until `expires` in this `timeline`."""

    txids: dict[str, int]
    timeline: object
    expires: float  # time.monotonic()


class _Failure(NamedTuple):
    """`catch_up` has given up on this primary."""

    primary: str
    at: float  # time.monotonic()


# The last results that any thread has received. Each is replaced as a whole, so they need no lock.
_last_answer: _Answer | None = None
_last_failure: _Failure | None = None


def is_ahead_of_rows() -> bool:
    """Return True if the primary's last answer shows that this node has each file that its rows can name.

    A file is saved before its row. So that holds if this node has all files of that moment, and no later row.
    """
    answer = _last_answer
    if answer is None or time.monotonic() > answer.expires:
        return False
    if answer.timeline != _timeline() or node.waiting_since() is not None:
        return False
    if not backlog.is_empty():  # the answer may be older than this node's own changes
        return False
    if _own_txid() < answer.txids.get(NAME, 0):
        return False
    # The answer omits a database that had no transaction.
    names = {*answer.txids, *(database.name for database in site_conf.get_settings().databases)} - {NAME}
    return all(_own_txid(name) <= answer.txids.get(name, 0) for name in names)


def _timeline() -> object:
    return node.timeline(), node.primary()


def catch_up(key: str) -> bool:
    """Let this node show what the primary has now for this key. Return True if that may have changed anything."""
    global _last_failure
    primary = node.primary()
    if primary is None or primary not in site_conf.get_settings().cluster.others:
        return False
    failure = _last_failure
    if failure is not None and failure.primary == primary.name and time.monotonic() < failure.at + _PAUSE_AFTER_TIMEOUT:
        return False
    with suppress(LiteFSApiError):  # reads must work without a primary
        txid = _ask(primary.name).txids.get(NAME)
        if txid is None or show(txid, [key], _CATCH_UP_TIMEOUT):
            return True
    _last_failure = _Failure(primary.name, time.monotonic())
    return True


def _ask(primary: str) -> _Answer:
    """Get the primary's positions, and keep them for `is_ahead_of_rows`. Raise LiteFSApiError."""
    global _last_answer
    timeline = _timeline()  # first, so that a failover during the request makes the answer invalid
    began = time.monotonic()
    positions = peers().client(primary, _ANSWER_TIMEOUT).positions()
    now = time.monotonic()
    txids = {name: position.txid for name, position in positions.items()}
    lifetime = min(_REUSE_FACTOR * (now - began), _MAX_REUSE)
    answer = _Answer(txids, timeline, expires=now + lifetime)
    _last_answer = answer
    return answer


def show(txid: int, keys: Iterable[str], timeout: float) -> bool:
    """Return True once this node has the transaction, or reads the keys from the primary; False after `timeout` s."""
    began = time.monotonic()
    ask_at = began + _REPLICATION_TIMEOUT
    # One file takes several calls, and only the first one has to find out that LiteFS is blocked.
    if backlog.stalled_at is not None and backlog.stalled_at == _own_txid():
        ask_at = began
    while not node.is_primary():
        own_txid = _own_txid()
        if own_txid >= txid:
            break
        if time.monotonic() >= ask_at:
            if primary_tree.is_answering():
                backlog.add(keys, txid, own_txid)
                break
            ask_at = time.monotonic() + _ASK_INTERVAL
        elif time.monotonic() > began + timeout:
            return False
        time.sleep(node.PAUSE)
    return True


def wait_for_replication(txid: int) -> None:
    """Return once this node has the transaction, or after a few seconds."""
    wait_for(lambda: _own_txid() >= txid, _CATCH_UP_TIMEOUT, node.PAUSE)


def _own_txid(name: str = NAME) -> int:
    settings = site_conf.get_settings()
    try:
        position = LiteFSMount(settings.mount_path, settings.run_path).position(name)
    except MountError:  # LiteFS restarts
        return 0
    return 0 if position is None else position.txid


@cache
def peers() -> Peers:
    config = SupervisorConfig.read(site_conf.get_settings().run_path / "node.json")
    return replace(config.peers, idle={})
