"""Unix sockets that only their owner and root can connect to."""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_BACKLOG = 64  # with less, the kernel refuses bursts of clients


def listen(path: Path) -> socket.socket:
    """Return a listening socket at `path`. A socket that was left there is removed."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    with address_of(path) as (address, _):
        listener.bind(address)
    path.chmod(0o600)  # connecting requires write permission (unix(7))
    listener.listen(_BACKLOG)
    return listener


def connect(path: Path, timeout: float) -> socket.socket:
    """Connect within `timeout` seconds, which also applies to the connection. Raise OSError if that fails."""
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(timeout)
    try:
        with address_of(path) as (address, _):
            connection.connect(address)
    except OSError:
        connection.close()
        raise
    return connection


@contextmanager
def address_of(path: Path) -> Iterator[tuple[str, int]]:
    """Yield a short address of a socket, and the descriptor of its directory, which the address contains.

    The limit is 107 bytes (unix(7)).
    """
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}", directory
    finally:
        os.close(directory)
