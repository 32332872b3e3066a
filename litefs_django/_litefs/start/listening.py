"""Checks of the address and port on which this node listens for the other nodes."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path

import psutil
import yaml

from litefs_django._litefs.config.generate import ConfigGenerator
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.errors import LiteFSApiError, SupervisorError
from litefs_django._litefs.peers.litefs_api import LiteFSClient
from litefs_django._litefs.system.threads import run_in_thread

Address = IPv4Address | IPv6Address

_PRIVATE = (
    # Private networks (RFC 1918 and 4193).
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
    # Carrier-grade NAT (RFC 6598).
    "100.64.0.0/10",
    # Loopback.
    "127.0.0.0/8",
    "::1/128",
    # Link-local.
    "169.254.0.0/16",
    "fe80::/10",
)
_DNS_TIMEOUT = 3.0  # seconds
_ADDRESS_INTERVAL = 0.5  # seconds between two attempts to use the address


@dataclass(frozen=True, slots=True)
class Listener:
    """A process that listens on the port: this node's LiteFS if `is_ours`. `pid` is None if another user runs it."""

    is_ours: bool
    pid: int | None = None

    def __str__(self) -> str:
        process = f" ({self.pid}{_command(self.pid)})" if self.pid is not None else ""
        if self.is_ours:
            return f"the LiteFS of this node{process}"
        if self.pid is None:
            return "another process (or a LiteFS of this node that hangs; only root can see which)"
        return f"another process{process}"


def host_and_port(settings: LiteFSSettings) -> tuple[str, int]:
    """Return the address on which this node's LiteFS listens. The host is "" for all interfaces."""
    host, _, port = ConfigGenerator(settings).config["http"]["addr"].rpartition(":")
    return host.strip("[]"), int(port)


def bind_problem(host: str, port: int, *, is_relay: bool = False) -> OSError | None:
    """Return the error of binding to the address; None if it is free."""
    try:
        addresses = _resolve(host) if host else [ip_address("0.0.0.0")]
        # The relay listens on the first address (Relay.start). LiteFS, like all Go programs, prefers IPv4.
        address = addresses[0] if is_relay else min(addresses, key=lambda address: address.version)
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
    host = settings.relay_host if settings.has_relay else host_and_port(settings)[0]
    fix = f'correct LITEFS["NODES"]["{node.name}"]["ADDRESS"].'
    if settings.has_relay and settings.bind_address:
        fix = 'correct LITEFS["BIND_ADDRESS"].'
    elif settings.has_relay:
        fix += """ Behind NAT, or in a container on a bridge network, set LITEFS["BIND_ADDRESS"] to '0.0.0.0'."""
    while reason := _missing_address(host, bind_problem(host, port=0, is_relay=settings.has_relay)):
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


def find_listener(settings: LiteFSSettings) -> Listener | None:
    """Return the process on the port of this node's LiteFS; None if there is none."""
    host, port = host_and_port(settings)
    problem = bind_problem(host, port)
    if problem is None or problem.errno != errno.EADDRINUSE:
        return None
    pid = _listening_process(port)
    data_path = None if pid is None else _data_path(pid)
    if data_path is not None:
        return Listener(is_ours=data_path == settings.data_path, pid=pid)
    try:
        info = LiteFSClient(ConfigGenerator(settings).local_url).info()
    except LiteFSApiError:
        return Listener(is_ours=False, pid=pid)
    return Listener(is_ours=Path(info.path) == settings.data_path, pid=pid)


def check_litefs_port(settings: LiteFSSettings) -> None:
    """Raise SupervisorError with the name of the process that uses LiteFS's port. LiteFS does not log it."""
    listener = find_listener(settings)
    if listener is not None:
        host, port = host_and_port(settings)
        raise SupervisorError(
            f'LITEFS["NODES"]["{settings.cluster.this_name}"]: LiteFS cannot listen on {host or "all addresses"}, port '
            f'{port}: {listener} listens there. Stop it, or set another "HTTP_PORT" for this node.'
        )


def check_relay_port(settings: LiteFSSettings) -> None:
    this = settings.cluster.this_node
    if problem := bind_problem(settings.relay_host, this.relay_port, is_relay=True):
        raise SupervisorError(
            f'LITEFS["NODES"]["{this.name}"]: cannot listen on {settings.relay_host}, port {this.relay_port} '
            f'({problem.strerror}). "ADDRESS" must be an address of this machine, and "RELAY_PORT" a free port.'
        )


def public_addresses(host: str) -> list[Address]:
    """Return the addresses of `host` outside of private networks; none if the name cannot be resolved."""
    try:
        return [address for address in _resolve(host) if not _is_private(address)]
    except OSError:
        return []


def _is_private(address: Address) -> bool:
    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        address = address.ipv4_mapped
    return any(address in ip_network(network) for network in _PRIVATE)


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


def _listening_process(port: int) -> int | None:
    """Return the pid of the process that listens on this port; None if it runs as another user."""
    for connection in psutil.net_connections("tcp"):
        is_listener = connection.status == psutil.CONN_LISTEN and connection.laddr and connection.laddr.port == port
        if is_listener and connection.pid is not None:
            return connection.pid
    return None


def _command(pid: int) -> str:
    """Return ", NAME" with the name of a process; "" if it has ended."""
    try:
        return f", {psutil.Process(pid).name()}"
    except psutil.Error:
        return ""


def _data_path(pid: int) -> Path | None:
    """Return `data.dir` from the configuration of a `litefs mount` process; None for other processes."""
    try:
        process = psutil.Process(pid)
        argv = process.cmdline()
        if "mount" not in argv or "-config" not in argv:
            return None
        # The path may be relative to the directory of the process.
        config = Path(process.cwd(), argv[argv.index("-config") + 1])
        return Path(yaml.safe_load(config.read_text("utf-8"))["data"]["dir"])
    except (psutil.Error, OSError, ValueError, LookupError, TypeError, yaml.YAMLError):
        # The process has ended, or is another program with such arguments.
        return None
