"""Extends or shortens the wait for a response, depending on whether the primary's server answers health checks.

The lease cannot show that: a node keeps its lease for a while if only its server freezes.
"""

import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from http.client import HTTPException
from math import inf
from typing import ClassVar

from litefs_django import node
from litefs_django.cluster.peers.applications import health_check
from litefs_django.conf.settings import endpoint
from litefs_django.system import host_names
from litefs_django.system.mutual_tls import Identity

# Seconds for the server of a former primary to react to a health check. While it does, its requests go on.
OLD_PRIMARY_TIMEOUT = 2.0
# The same for its streams, while its machine is up. gunicorn gives a new worker this long to load the site.
_FROZEN_TIMEOUT = 30.0

# Seconds. They do not depend on the timeout: a higher one must get each extension that a lower one gets.
_SILENCE = 15.0  # without a sign of life, after which the server gets health checks
_PROBE_TIMEOUT = 5.0
PROXY_ERRORS = (502, 504)


def _is_server_answering(url: str, identity: Identity | None, timeout: float) -> bool:
    """Return False if only a proxy answers the health check. Raise OSError or HTTPException if nothing does."""
    with health_check(url, "liveness", timeout, identity) as response:
        # A server that calls itself unhealthy still finishes its requests.
        return response.status not in PROXY_ERRORS


def _is_machine_answering(url: str, identity: Identity | None, timeout: float) -> bool:
    """Return True once the machine has accepted a connection, which needs no work of its server. Raise OSError."""
    host, port = endpoint(url)
    host_names.create_connection((host or "", port), timeout).close()
    return True


class _Probe:
    """Checks of one server, one at a time. All requests of a process share them."""

    def __init__(self, url: str, check: Callable[[str, Identity | None, float], bool] = _is_server_answering) -> None:
        self.answered_at = -inf
        self.refused_at = -inf
        self._url = url
        self._check = check
        self._running = threading.Lock()

    def start(self, identity: Identity | None) -> None:
        if self._running.acquire(blocking=False):
            try:
                threading.Thread(target=self._ask, args=(identity,), name="primary probe", daemon=True).start()
            except RuntimeError:  # the process has too many threads
                self._running.release()

    def has_reacted(self, identity: Identity | None, since: float) -> bool:
        """Return True after an answer or a refusal since this time. Otherwise, start a check."""
        if max(self.answered_at, self.refused_at) >= since:
            return True
        self.start(identity)
        return False

    def _ask(self, identity: Identity | None) -> None:
        try:
            if self._check(self._url, identity, _PROBE_TIMEOUT):
                self.answered_at = time.monotonic()
        except ConnectionRefusedError:
            self.refused_at = time.monotonic()
        except OSError, HTTPException:
            # Without an answer, the timeouts are not extended.
            pass
        finally:
            self._running.release()


_get_probe = cache(_Probe)
os.register_at_fork(after_in_child=_get_probe.cache_clear)


def has_answered(url: str, identity: Identity | None, since: float) -> bool:
    """Return True if the server has answered a health check since this time.monotonic(), or start one. Never block."""
    probe = _get_probe(url)
    if probe.answered_at >= since:
        return True
    probe.start(identity)
    return False


def is_gone(name: str) -> bool:
    """Return True if another node than `name` is the primary, or if there has long been none. Never block."""
    return node.has_successor(name) or node.has_outage()


def has_reacted(url: str, identity: Identity | None, since: float) -> bool:
    """Return True if the server has answered or refused a health check since this time.monotonic(). Never block.

    A server that stops refuses new connections, but finishes its requests.
    """
    return _get_probe(url).has_reacted(identity, since)


def _has_machine_reacted(url: str, identity: Identity | None, since: float) -> bool:
    """Return True if the machine has accepted or refused a connection since this time, or try one. Never block."""
    return _get_probe(url, _is_machine_answering).has_reacted(identity, since)


@dataclass(eq=False)
class OldPrimaryTimeout:
    """Decides when a request stops waiting for the former primary `name`. Each call returns True to give up.

    The timeout runs while the node `is_gone`, and begins again whenever `reacts` returns True.
    """

    name: str
    url: str
    identity: Identity | None
    reacts: Callable[[str, Identity | None, float], bool] = has_reacted
    timeout: float = OLD_PRIMARY_TIMEOUT
    _since: float | None = field(default=None, init=False)

    def __call__(self) -> bool:
        now = time.monotonic()
        if not is_gone(self.name):
            self._since = None
            return False
        if self._since is None:
            self._since = now
        if self.reacts(self.url, self.identity, self._since):
            self._since = now
        return now >= self._since + self.timeout


class OldStreamTimeout:
    """Decides when a stream from the former primary `name` ends. Each call returns True to end it.

    After a planned change, its server may finish a download while it answers no health check: it loads the site again,
    or all of its threads send streams. So only a machine that has stopped answering ends a stream quickly.
    """

    def __init__(self, name: str, url: str, identity: Identity | None) -> None:
        self._is_machine_gone = OldPrimaryTimeout(name, url, identity, _has_machine_reacted)
        self._is_server_frozen = OldPrimaryTimeout(name, url, identity, has_reacted, _FROZEN_TIMEOUT)

    def __call__(self) -> bool:
        return self._is_machine_gone() or self._is_server_frozen()


@dataclass(eq=False, slots=True)
class Extension:
    """Restarts a `timeout` whenever the server at `url` proves to be alive.

    A view that keeps the GIL also blocks the health checks. `patience` returns how many seconds of silence such a view
    can explain.
    """

    url: str
    identity: Identity | None
    timeout: float
    patience: Callable[[], float] = lambda: 0.0
    _added_in_silence: float = field(default=0.0, init=False)

    # The latest deadline that this process has extended. Until then, server/watchdog.py takes no worker for stuck.
    last_deadline: ClassVar[float] = -inf

    def __call__(self, left: float) -> float:
        """Return the seconds to add to a timeout that expires in `left` seconds. Never block."""
        now = time.monotonic()
        deadline = now + left
        # The last sign of life has restarted the timeout. Only an answer after _SILENCE from then restarts it again.
        restarted_at = deadline - self.timeout - self._added_in_silence
        silent_at = restarted_at + _SILENCE
        if now < silent_at:
            return 0.0
        probe = _get_probe(self.url)
        if probe.answered_at >= silent_at:
            self._added_in_silence = 0.0
            new_deadline = probe.answered_at + self.timeout
        else:
            probe.start(self.identity)
            if left > 0:
                return 0.0
            # Only a step at a time, because the patience ends with the server's role.
            new_deadline = max(deadline, min(now + _PROBE_TIMEOUT, restarted_at + self.patience()))
            self._added_in_silence += new_deadline - deadline
        Extension.last_deadline = max(Extension.last_deadline, new_deadline)
        return new_deadline - deadline
