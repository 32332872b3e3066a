"""Cut off nodes: Python runs this file at the start of each process that has its directory on PYTHONPATH.

Nodes on one machine share its network, and only root could separate them there. But all connections between nodes are
opened by Python processes. This file closes those of a node that is cut off, and refuses new ones, in both directions.
A node is cut off while the directory CUT_OFF contains a file with its name.
"""

import errno
import json
import os
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from weakref import WeakKeyDictionary

_INTERVAL = 0.1  # seconds between two checks of CUT_OFF
_DIRECTORY = Path(os.environ["CUT_OFF"])
_THIS_NODE = os.environ["NODE"]
_OTHER_NODES = {
    port: name
    for name, node in json.loads(os.environ["LITEFS_NODES"]).items()
    for port in (node["RELAY_PORT"], urlsplit(node["URL"]).port)
    if name != _THIS_NODE
}

_connect = socket.socket.connect
_connections: WeakKeyDictionary[socket.socket, str] = WeakKeyDictionary()
_lock = threading.Lock()
_watcher: threading.Thread | None = None


def connect(self: socket.socket, address: Any) -> None:
    other = _OTHER_NODES.get(address[1]) if self.family == socket.AF_INET else None
    if other is not None:
        with _lock:
            _connections[self] = other
        _start_watcher()
        if _is_cut_off(other):
            raise OSError(errno.ENETUNREACH, os.strerror(errno.ENETUNREACH))
    _connect(self, address)


def _is_cut_off(other: str) -> bool:
    return any((_DIRECTORY / name).exists() for name in (_THIS_NODE, other))


def _start_watcher() -> None:
    global _watcher
    # A forked process has no threads.
    if _watcher is None or not _watcher.is_alive():
        _watcher = threading.Thread(target=_watch, daemon=True)
        _watcher.start()


def _watch() -> None:
    while True:
        time.sleep(_INTERVAL)
        with _lock:
            connections = [*_connections.items()]
        for connection, other in connections:
            if _is_cut_off(other):
                with suppress(OSError):  # it may be closed
                    connection.shutdown(socket.SHUT_RDWR)


socket.socket.connect = connect
