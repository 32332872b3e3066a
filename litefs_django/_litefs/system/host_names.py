"""The addresses of other nodes. While DNS hangs, the last answer is used, so that a failover does not wait for it."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from ipaddress import ip_address

from litefs_django._litefs.system.threads import run_in_thread

_PATIENCE = 0.1  # seconds that a lookup may take before the last answer is used

_answers: dict[str, list[str]] = {}
_lookups: dict[str, tuple[Future[list[str]], float]] = {}  # the last one of each name, and when it began
if hasattr(os, "register_at_fork"):  # Windows imports this module, too
    os.register_at_fork(after_in_child=_lookups.clear)


def is_address(host: str) -> bool:
    with suppress(ValueError):
        ip_address(host)
        return True
    return False


def resolve_in_advance(hosts: Iterable[str]) -> None:
    """Look up the names that a failover will need."""
    with suppress(RuntimeError):  # out of threads
        wait([_look_up(host)[0] for host in hosts if not is_address(host)], _PATIENCE)


def resolve(host: str, timeout: float | None) -> list[str]:
    """Return the IP addresses of a host. Raise OSError, also if no answer is known after `timeout` seconds."""
    if is_address(host):
        return [host]
    try:
        lookup, began = _look_up(host)
        return lookup.result(max(0.0, began + _PATIENCE - time.monotonic()) if host in _answers else timeout)
    except (OSError, RuntimeError) as error:
        if host in _answers:
            return _answers[host]
        if isinstance(error, socket.gaierror):
            raise
        raise TimeoutError(f"no answer from DNS for {host}") from error


def _look_up(host: str) -> tuple[Future[list[str]], float]:
    """Start a lookup, unless one is running."""

    def look_up() -> list[str]:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except socket.gaierror as error:
            if error.errno != socket.EAI_AGAIN:  # the name is gone, and its address may belong to another machine
                _answers.pop(host, None)
            raise
        addresses = _answers[host] = [str(answer[4][0]) for answer in found]
        return addresses

    last = _lookups.get(host)
    if last is None or last[0].done():
        last = _lookups[host] = run_in_thread(look_up), time.monotonic()
    return last


def create_connection(address: tuple[str, int], timeout: float, source_address: None = None) -> socket.socket:
    """Like `socket.create_connection`, which http.client calls with these arguments."""
    *others, last = resolve(address[0], timeout)
    for host in others:
        with suppress(OSError):
            return socket.create_connection((host, address[1]), timeout)
    return socket.create_connection((last, address[1]), timeout)
