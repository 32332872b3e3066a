"""The addresses of other nodes. While DNS hangs, the last answer is used, so that a failover does not wait for it."""

import os
import socket
import time
from collections.abc import Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from ipaddress import ip_address

from litefs_django.system.addresses import keep_private
from litefs_django.system.threads import run_in_thread

_LOOKUP_TIMEOUT = 0.1  # seconds that a lookup may take before the last answer is used

_answers: dict[str, list[str]] = {}
_lookups: dict[str, tuple[Future[list[str]], float]] = {}  # the last one of each name, and when it began
if hasattr(os, "register_at_fork"):  # Windows imports this module, too
    os.register_at_fork(after_in_child=_lookups.clear)


def is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def resolve_in_advance(hosts: Iterable[str]) -> None:
    """Look up the names that a failover will need."""
    with suppress(RuntimeError):  # out of threads
        wait([_look_up(host)[0] for host in hosts if not is_address(host)], _LOOKUP_TIMEOUT)


def resolve(host: str, timeout: float | None, *, only_private: bool = False) -> list[str]:
    """Return the IP addresses of a host. Raise OSError, also if no answer is known after `timeout` seconds.

    Pass `only_private` for a connection without TLS. A host with only public addresses then raises PublicAddressError.
    """
    addresses = _all_addresses(host, timeout)
    return keep_private(addresses) if only_private else addresses


def _all_addresses(host: str, timeout: float | None) -> list[str]:
    if is_address(host):
        return [host]
    try:
        lookup, began = _look_up(host)
        if host in _answers:
            timeout = max(0.0, began + _LOOKUP_TIMEOUT - time.monotonic())
        return lookup.result(timeout)
    except (OSError, RuntimeError) as error:
        if host in _answers:
            return _answers[host]
        if isinstance(error, socket.gaierror):
            raise
        raise TimeoutError(f"no answer from DNS for {host}") from error


def _look_up(host: str) -> tuple[Future[list[str]], float]:
    """Start a lookup, unless one is running. Return it, and the time at which it began."""

    def look_up() -> list[str]:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except socket.gaierror as error:
            if error.errno != socket.EAI_AGAIN:  # the name is gone, and its address may belong to another machine
                _answers.pop(host, None)
            raise
        addresses = [str(address[0]) for *_, address in found]
        _answers[host] = addresses
        return addresses

    last = _lookups.get(host)
    if last is None or last[0].done():
        last = (run_in_thread(look_up), time.monotonic())
        _lookups[host] = last
    return last


def create_connection(
    address: tuple[str, int], timeout: float, source_address: None = None, *, only_private: bool = False
) -> socket.socket:
    """Like `socket.create_connection`, which http.client calls with these arguments."""
    host, port = address
    *others, last = resolve(host, timeout, only_private=only_private)
    for other in others:
        with suppress(OSError):  # the next address may work
            return socket.create_connection((other, port), timeout)
    return socket.create_connection((last, port), timeout)
