"""Checks of the address and port on which this node listens for the other nodes."""

import errno
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

from litefs_django.conf.settings import LiteFSSettings
from litefs_django.system.errors import SupervisorError
from litefs_django.system.threads import run_in_thread

Address = IPv4Address | IPv6Address

_DNS_TIMEOUT = 3.0  # seconds
_ADDRESS_INTERVAL = 0.5  # seconds between two attempts to use the address


def bind_problem(host: str, port: int) -> OSError | None:
    """Return the error of binding to the address; None if it is free."""
    try:
        # The relay listens on the first address (Relay.start).
        address = _resolve(host)[0]
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        with socket.socket(family) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind((str(address), port))
    except OSError as error:
        return error
    return None


def wait_for_address(settings: LiteFSSettings, report: Callable[[str], None]) -> None:
    """Wait until this machine has its node's address: after a boot, a VPN, DHCP or DNS can be late.

    Call `report` with the reason, and again when it changes. Return immediately for other problems, such as a port in
    use.
    """
    node = settings.cluster.this_node
    reported = ""
    host = settings.relay_host
    fix = 'correct LITEFS["BIND_ADDRESS"].'
    if not settings.bind_address:
        fix = f'correct LITEFS["NODES"]["{node.name}"]["ADDRESS"].'
        fix += """ Behind NAT, or in a container on a bridge network, set LITEFS["BIND_ADDRESS"] to '0.0.0.0'."""
    while reason := _missing_address(host, bind_problem(host, port=0)):
        if reason != reported:
            reported = reason
            report(f"Waiting: {reason}. If this is permanent, {fix}")
        time.sleep(_ADDRESS_INTERVAL)
    if reported:
        report(f"{host} is an address of this machine now.")


def _missing_address(host: str, problem: OSError | None) -> str:
    """Return why the address is missing, or "" if it is not."""
    if isinstance(problem, (socket.gaierror, TimeoutError)):
        return f"the name {host} cannot be resolved yet ({problem.strerror})"
    if problem is not None and problem.errno == errno.EADDRNOTAVAIL:
        return f"{host} is not an address of this machine yet"
    return ""


def check_relay_port(settings: LiteFSSettings) -> None:
    this = settings.cluster.this_node
    if problem := bind_problem(settings.relay_host, settings.relay_port):
        raise SupervisorError(
            f'LITEFS["NODES"]["{this.name}"]: cannot listen on {settings.relay_host}, port {this.relay_port} '
            f'({problem.strerror}). "ADDRESS" must be an address of this machine, and "RELAY_PORT" a free port.'
        )


def _resolve(host: str) -> list[Address]:
    """Return the addresses of `host`. Raise OSError if there are none, or after _DNS_TIMEOUT."""
    with suppress(ValueError):  # it is a name
        return [ip_address(host)]
    lookup = run_in_thread(lambda: socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
    try:
        answers = lookup.result(_DNS_TIMEOUT)
    except TimeoutError:
        raise TimeoutError(errno.ETIMEDOUT, f"no answer from DNS within {_DNS_TIMEOUT:g} s") from None
    # An IPv6 address can end with its interface, like "%eth0".
    return [ip_address(str(address[0]).partition("%")[0]) for *_, address in answers]
