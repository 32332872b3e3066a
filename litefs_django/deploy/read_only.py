"""Explains a write into the read-only release, and names the line of settings that allows it.

On a machine, the files belong to root, so the kernel refuses the write. On a local node, this module refuses it, too.
An audit hook sees the write also if the site catches the error, or if SQLite's error has no path.

Django is still loading the settings, so this module must not read `django.conf.settings`, or use `logging`.
"""

import errno
import os
import re
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from types import FrameType
from typing import Any

from litefs_django.deploy import layout
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.isolation import real_paths
from litefs_django.deploy.this_site import here

_CODE_SUFFIXES = {".py", ".html", ".css", ".js"}
_DATABASE = re.compile(r"\.(sqlite3?|db)(-\w+)?$")
_OF_ONE_NODE = re.compile(r"\.(log(\.[\d_-]+)?(\.gz)?|pid|lock|djcache)$|(^|/)(logs?|\.?cache|te?mp)(/|$)")
_PAUSE = 60.0  # seconds until the log repeats the advice for a directory
_MAX_DIRECTORIES = 20  # in that time; visitors may choose the names


def place_for_lines(project: Path) -> list[str]:
    """Return the file that has LITEFS_DEPLOY, and then the lines that it needs before one that adds to that."""
    if os.path.exists(project / layout.SETTINGS_FILE):
        return [layout.SETTINGS_FILE]
    return ["your settings", 'LITEFS_DEPLOY = globals().get("LITEFS_DEPLOY", {})']


def advise(path: Path, project: Path, *, is_directory: bool = False) -> str:
    """Return how to allow a write to `path`. `project` is the directory of manage.py."""
    if _DATABASE.search(path.name):
        return "Add this SQLite file to DATABASES. If it is a copy, write it to a directory in DIRECTORIES."
    directory = _directory_to_list(path if is_directory else path.parent, path.suffix)
    name = os.path.relpath(directory, project)
    # A deploy never updates the files of a listed directory.
    if project.is_relative_to(directory) or _has_code(directory, path.suffix) or not name.isprintable():
        return "Write it to a directory without code, and list that in SHARED_DIRECTORIES, or for logs in DIRECTORIES."
    if _OF_ONE_NODE.search(os.path.relpath(path, project)):
        purpose = "let each node keep its own files there"
        fix = Fix(directories=[name])
    else:
        purpose = "share the directory between the nodes"
        fix = Fix(shared_directories=[name])
    file, *first_lines = place_for_lines(project)
    return "\n      ".join([f"To {purpose}, add to {file}:", *first_lines, *fix.lines])


def _directory_to_list(directory: Path, written_suffix: str) -> Path:
    """Return the top of a new tree, which also covers the next directory with a date or an id as its name."""
    while not os.path.isdir(directory.parent):
        directory = directory.parent
    while directory.name[:1].isdigit() and not _has_code(directory.parent, written_suffix):
        directory = directory.parent
    return directory


def _has_code(directory: Path, written_suffix: str) -> bool:
    suffixes = (_CODE_SUFFIXES - {written_suffix}) | {".py"}
    return any(os.path.splitext(name)[1] in suffixes for _, _, names in os.walk(directory) for name in names)


class _Release:
    """The files below `root`, except those below `writable`. All paths are real ones."""

    def __init__(self, root: Path, writable: Iterable[Path]) -> None:
        self._root = f"{root}/"
        self._writable = tuple(f"{path}/" for path in writable)
        self._project = Path.cwd()
        self._explained: set[str] = set()
        self._pause_end = 0.0

    def forbids(self, change: real_paths.Change) -> bool:
        """Return True if the change must fail, and explain that in the log."""
        path = change.path
        if not path.startswith(self._root) or f"{path}/".startswith(self._writable):
            return False
        if "/__pycache__" in path or change.has_no_effect:  # Python continues without bytecode
            return False
        if change.event == "sqlite3.connect" and os.path.exists(path):  # SQLite opens it for reading then
            return False
        is_directory = change.event == "os.mkdir"
        if self._is_new(path if is_directory else os.path.dirname(path)):
            advice = advise(Path(path), self._project, is_directory=is_directory)
            _log(os.path.relpath(path, self._project), f"the release is read-only.\n  {advice}")
        return True

    def _is_new(self, directory: str) -> bool:
        now = time.monotonic()
        if now >= self._pause_end:
            self._explained.clear()
            self._pause_end = now + _PAUSE
        if directory in self._explained or len(self._explained) >= _MAX_DIRECTORIES:
            return False
        self._explained.add(directory)
        return True


def protect_copy(root: Path, writable: Iterable[Path]) -> None:
    """Refuse Python's writes into a local node's copy of the project, also those of root."""
    release = _Release(root, writable)

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event in real_paths.EVENTS:
            for change in real_paths.changes(event, arguments):
                if release.forbids(change):
                    raise _as_error(change.path)

    sys.addaudithook(on_event)


def watch_machine(directory: Path, home: Path) -> None:
    """Explain the writes that the kernel refuses in the release `directory`, and refuse new files in `home`."""
    release = _Release(directory / "site", ())
    watched = (f"{directory}/site/", f"{here.CURRENT}/")

    def is_watched(path: str) -> bool:  # to resolve another path could cost requests to a mount
        return path.startswith(watched) or os.path.dirname(path) == str(home)

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event in real_paths.EVENTS and any(map(is_watched, real_paths.spelled(event, arguments))):
            for change in real_paths.changes(event, arguments):
                if not release.forbids(change) and _is_new_in_home(change, home):
                    advice = "Write it into the project, in a directory of SHARED_DIRECTORIES, or to /var/tmp."
                    _log(change.path, f"the other machines would lack it.\n  {advice}")
                    raise _as_error(change.path)

    sys.addaudithook(on_event)


def _is_new_in_home(change: real_paths.Change, home: Path) -> bool:
    """Return True if the site creates an entry there. Hidden ones, like .cache, belong to tools."""
    path = Path(change.path)
    if path.parent != home or path.name.startswith(".") or os.path.lexists(path) or change.has_no_effect:
        return False
    if _OF_ONE_NODE.search(path.name):  # such as a rotated log, which no other machine needs
        return False
    # This package keeps its own data there.
    frame: FrameType | None = sys._getframe()
    while frame and (frame.f_globals is globals() or _package(frame) in sys.stdlib_module_names):
        frame = frame.f_back
    return frame is not None and _package(frame) != "litefs_django"


def _package(frame: FrameType) -> str:
    specification = frame.f_globals.get("__spec__")  # unlike __name__, it also has the name under `python -m`
    return str(getattr(specification, "name", "")).partition(".")[0]


def _log(name: str, reason: str) -> None:
    sys.stderr.write(f"ERROR litefs_django | Cannot write {name!r}: {reason}\n")


def _as_error(path: str) -> OSError:
    return OSError(errno.EACCES, os.strerror(errno.EACCES), path)
