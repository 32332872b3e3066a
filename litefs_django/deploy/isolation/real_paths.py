"""Finds the file that a call would change, however its path is spelled."""

from __future__ import annotations

import fcntl
import os
import sys
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_MAX_PATH = 1024  # bytes, on macOS


def of_content(path: Any, dir_fd: int | None = None) -> str:
    """Return the real path of the file that open() would use: it follows all symbolic links."""
    return os.path.realpath(_joined(path, dir_fd))


def of_entry(path: Any, dir_fd: int | None = None) -> str:
    """Return the real path of the entry that unlink() would remove: it follows all symbolic links but the last."""
    parent, name = os.path.split(_joined(path, dir_fd))
    if name in ("", ".", ".."):
        return of_content(path, dir_fd)
    return os.path.join(os.path.realpath(parent), name)


def of_database(name: Any) -> str | None:
    """Return the file of an SQLite name or URI, or None if it has none."""
    text = os.fsdecode(name)
    if uri_options(text).get("mode") == ["memory"]:
        return None
    if text.startswith("file:"):
        text = unquote(urlsplit(text).path)
    return None if text in ("", ":memory:") else of_content(text)


def is_writing_mode(mode: str) -> bool:
    return not set(mode).isdisjoint("wax+")


def is_read_only(name: Any) -> bool:
    return uri_options(name).get("mode") == ["ro"]


def uri_options(name: Any) -> dict[str, list[str]]:
    text = os.fsdecode(name)
    return parse_qs(urlsplit(text).query) if text.startswith("file:") else {}


def _joined(path: Any, dir_fd: int | None) -> str:
    """Return a path that needs no descriptor. Audit events have a negative `dir_fd` for none."""
    if isinstance(path, int):
        return _of_descriptor(path)
    if dir_fd is None or dir_fd < 0:
        return os.fsdecode(path)
    return os.path.join(_of_descriptor(dir_fd), os.fsdecode(path))


def _of_descriptor(descriptor: int) -> str:
    if sys.platform == "darwin":
        path, _, _ = fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(_MAX_PATH)).partition(b"\0")
        return os.fsdecode(path)
    return f"/proc/self/fd/{descriptor}/."
