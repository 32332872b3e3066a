"""Ends the listening of a node that stops, so that each connection is either answered or refused.

Linux completes handshakes by itself, and resets each connection that is not accepted when the listener closes.
Its sender cannot tell whether the request has run. So a worker first lets no handshake begin, then accepts the
rest, and closes its listeners. A client whose SYN was dropped repeats it, and is refused.
"""

import ctypes
import socket
import struct
from contextlib import suppress
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from litefs_django.conf import site_conf
from litefs_django.ipc.node_file import NodeFile

LAST_HANDSHAKES = 0.3  # seconds for those that have begun: a round trip to a far visitor

_ATTACH_FILTER = 26  # SO_ATTACH_FILTER (socket(7))
_DETACH_FILTER = 27
_SYN = 0x02
_INSTRUCTION = struct.Struct("HBBI")  # code, jump if true, jump if false, constant (the kernel's filter.rst)
_DROP_SYN = [
    (0x30, 0, 0, 13),  # load the flags of the TCP header
    (0x45, 0, 1, _SYN),  # skip one instruction unless this one is set
    (0x06, 0, 0, 0),  # drop the packet
    (0x06, 0, 0, 0xFFFFFFFF),  # keep it
]


def is_last_listener(worker: Any) -> bool:
    """Return True if no other server will accept what this stopping worker leaves in the kernel's queue."""
    # After a reload, the next workers do. So does the next server, if systemd holds the socket.
    if any(address.startswith("fd://") for address in worker.cfg.bind) or not _list_tcp(worker):
        return False
    with suppress(ImproperlyConfigured):  # the middleware reports it
        return site_conf.is_enabled_in_settings() and NodeFile(site_conf.get_settings().run_path).is_server_ending()
    return False


def stop_handshakes(worker: Any) -> None:
    """Let no further handshake begin, for all workers."""
    program = ctypes.create_string_buffer(b"".join(_INSTRUCTION.pack(*instruction) for instruction in _DROP_SYN))
    description = struct.pack("HP", len(_DROP_SYN), ctypes.addressof(program))  # a struct sock_fprog
    for listener in _list_tcp(worker):
        # A sandbox may forbid filters. Only a connection from the moment before the close is reset then.
        with suppress(OSError):
            listener.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, description)


def allow_handshakes(worker: Any) -> None:
    """Undo `stop_handshakes` of an earlier server. A wrapper may have kept the socket open."""
    for listener in _list_tcp(worker):
        with suppress(OSError):  # it has no filter
            listener.setsockopt(socket.SOL_SOCKET, _DETACH_FILTER, 0)


def _list_tcp(worker: Any) -> list[socket.socket]:
    return [listener for listener in worker.sockets if listener.family != socket.AF_UNIX]
