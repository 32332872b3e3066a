"""Ends the listening of a node that stops, so that each connection is either answered or refused.

Linux completes handshakes by itself, and resets each connection that is not accepted when the listener closes.
Its sender cannot tell whether the request has run. So a worker first lets the kernel refuse new handshakes, then
accepts the rest, and closes its listeners.
"""

import os
import socket
from contextlib import suppress
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from litefs_django.conf import site_conf
from litefs_django.ipc.node_file import NodeFile

LAST_HANDSHAKES = 0.3  # seconds for those that have begun: a round trip to a far visitor

_BIND_TO_INTERFACE = 62  # SO_BINDTOIFINDEX, which not every build of Python names
_NO_INTERFACE = 2**31 - 1
# gunicorn's master imports its worker class before it takes systemd's sockets and removes this variable.
_IS_SOCKET_ACTIVATED = "LISTEN_FDS" in os.environ


def is_last_listener(worker: Any) -> bool:
    """Return True if no other server will accept what this stopping worker leaves in the kernel's queue."""
    # After a reload, the next workers do. So does the next server, if systemd holds the socket.
    is_inherited = _IS_SOCKET_ACTIVATED or any(address.startswith("fd://") for address in worker.cfg.bind)
    if is_inherited or not _list_tcp(worker):
        return False
    with suppress(ImproperlyConfigured):  # the middleware reports it
        return site_conf.is_enabled_in_settings() and NodeFile(site_conf.get_settings().run_path).is_server_ending()
    return False


def stop_handshakes(worker: Any) -> None:
    """Refuse further handshakes, for all workers and for good.

    A handshake that has begun can finish, unless the backlog was full and the kernel has answered with a SYN cookie.
    """
    # A filter that drops each SYN would need CAP_NET_ADMIN on newer kernels.
    for listener in _list_tcp(worker):
        with suppress(OSError):  # another worker has done it
            listener.setsockopt(socket.SOL_SOCKET, _BIND_TO_INTERFACE, _NO_INTERFACE)


def _list_tcp(worker: Any) -> list[socket.socket]:
    return [listener for listener in worker.sockets if listener.family != socket.AF_UNIX]
