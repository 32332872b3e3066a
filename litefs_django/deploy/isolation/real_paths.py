"""Finds the file that a call would change, however its path is spelled."""

import fcntl
import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple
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
    text = _file_name(name)
    if text in ("", ":memory:") or uri_options(name).get("mode") == ["memory"]:
        return None
    return of_content(text)


def _file_name(database: Any) -> str:
    text = os.fsdecode(database)
    return unquote(urlsplit(text).path) if text.startswith("file:") else text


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


class _Path(NamedTuple):
    """A path among the arguments of an audit event. The positions are those in Python's "Audit events table"."""

    resolve: Callable[[Any, int | None], str]  # `of_content` if the call follows a final link, or else `of_entry`
    position: int
    dir_fd_position: int | None = None

    def real_path(self, arguments: tuple[Any, ...]) -> str:
        dir_fd = None if self.dir_fd_position is None else arguments[self.dir_fd_position]
        return self.resolve(arguments[self.position], dir_fd)


# The paths that each audit event changes.
_CHANGES = {
    "os.chflags": [_Path(of_content, 0)],
    "os.chmod": [_Path(of_content, 0, dir_fd_position=2)],
    "os.chown": [_Path(of_content, 0, dir_fd_position=3)],
    # The source counts, too: a write through the new link would reach it.
    "os.link": [_Path(of_content, 0, dir_fd_position=2), _Path(of_entry, 1, dir_fd_position=3)],
    "os.mkdir": [_Path(of_entry, 0, dir_fd_position=2)],
    "os.remove": [_Path(of_entry, 0, dir_fd_position=1)],
    "os.removexattr": [_Path(of_content, 0)],
    "os.rename": [_Path(of_entry, 0, dir_fd_position=2), _Path(of_entry, 1, dir_fd_position=3)],
    "os.rmdir": [_Path(of_entry, 0, dir_fd_position=1)],
    "os.setxattr": [_Path(of_content, 0)],
    "os.symlink": [_Path(of_entry, 1, dir_fd_position=2)],
    "os.truncate": [_Path(of_content, 0)],
    "os.utime": [_Path(of_content, 0, dir_fd_position=3)],
}
EVENTS = frozenset({"open", "sqlite3.connect", *_CHANGES})


class Change(NamedTuple):
    """A call that is about to write, create or remove the file with this real path."""

    event: str
    path: str

    @property
    def has_no_effect(self) -> bool:
        if self.event == "os.mkdir":
            return os.path.lexists(self.path)
        return self.event == "os.remove" and not os.path.lexists(self.path)


def changes(event: str, arguments: tuple[Any, ...]) -> list[Change]:
    """Return the changes that one of the audit `EVENTS` announces."""
    if event == "open":
        paths = [of_content(arguments[0])] if _opens_for_writing(arguments) else []
    elif event == "sqlite3.connect":
        path = of_database(arguments[0])
        paths = [path] if path and not is_read_only(arguments[0]) else []
    else:
        paths = [path.real_path(arguments) for path in _CHANGES[event]]
    return [Change(event, path) for path in paths]


def spelled(event: str, arguments: tuple[Any, ...]) -> list[str]:
    """Return the absolute paths of such an event, without a look at the disk."""
    if event == "open":
        path, mode, _ = arguments
        # The event of os.open() has no mode, and lacks dir_fd. So the place of a relative path is unknown.
        is_known = _opens_for_writing(arguments) and (mode is not None or os.path.isabs(path))
        names = [path] if is_known else []
    elif event == "sqlite3.connect":
        names = [_file_name(arguments[0])]
    else:
        names = [arguments[path.position] for path in _CHANGES[event]]
    return [os.path.abspath(os.fsdecode(name)) for name in names if not isinstance(name, int)]


def _opens_for_writing(arguments: tuple[Any, ...]) -> bool:
    path, _, flags = arguments
    return bool(flags & WRITING) and not isinstance(path, int)
