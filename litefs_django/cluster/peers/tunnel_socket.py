"""The Unix socket through which a replica's application reaches that of a far primary (replication/tunnel.py)."""

import os
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from litefs_django.ipc.node_file import name_digest

PATTERN = "tunnel-*"
# The header of a response that says that the request has reached no server. Its value is the socket's `token`.
NOT_SENT = "Litefs-Django-Not-Sent"


@dataclass(frozen=True, slots=True)
class Tunnel:
    """A socket that speaks HTTP without TLS."""

    address: str
    token: str


@lru_cache
def socket_path(run_path: Path, node: str) -> Path:
    return run_path / PATTERN.replace("*", f"{name_digest(node):x}")


def token(status: os.stat_result) -> str:
    """Return a value that only this machine knows, so that no view can make a node send a request again."""
    return f"{status.st_ino:x}-{status.st_mtime_ns:x}"


def find_tunnel(run_path: Path, node: str) -> Tunnel | None:
    """Return the tunnel to this node; None if there is none, or if it belongs to another user."""
    path = socket_path(run_path, node)
    if not os.access(path, os.F_OK):  # faster than a stat() that fails
        return None
    try:
        status = path.stat()
        if os.geteuid() not in (0, status.st_uid):
            return None
        directory = _short_address(run_path, run_path.stat().st_ino)
        return Tunnel(f"{directory}/{path.name}", token(status))
    except OSError:
        return None


@lru_cache
def _short_address(directory: Path, inode: int) -> str:
    """Return a path of the directory within the limit for sockets (unix(7)). Its descriptor remains open.

    `inode` is only a key of the cache, so that a directory that was created again gets a new descriptor.
    """
    return f"/proc/self/fd/{os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)}"
