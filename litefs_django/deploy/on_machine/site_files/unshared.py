"""Finds the files that the site has written below STATIC_ROOT on one node, and tells its owner how to share them."""

from __future__ import annotations

import hashlib
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from stat import S_ISREG

STATIC = "STATIC_ROOT"  # begins an entry of SHARED_DIRECTORIES that is below that directory

_STATIC_ENTRY = re.compile(rf"{STATIC}(/\w[\w.~-]*)+", re.ASCII)  # what common/configuration.py accepts


@dataclass(frozen=True)
class Unshared:
    """The new files in one directory."""

    directory: str  # named as in LITEFS_DEPLOY
    example: str
    digest: str  # of all names, to compare the nodes
    is_own: bool  # True if the directory has nothing that a deploy must update

    def describe(self, file: str, *first_lines: str) -> str:
        """Return the problem and its fix, which may be a line for the settings `file`."""
        fix = "Make the site write these files to a separate directory with a plain name."
        if self.is_own:
            line = f'LITEFS_DEPLOY.setdefault("SHARED_DIRECTORIES", []).extend(["{self.directory}"])'
            fix = "\n      ".join([f"To share the files, add to {file}:", *first_lines, line])
        return (
            f"The site has written files in {self.directory!r} that the other nodes lack, such as {self.example!r}.\n"
            f"  If they are built from your assets, let BUILD do that (with django-compressor: COMPRESS_OFFLINE). {fix}"
        )


def below_static(entries: Iterable[str]) -> list[str]:
    """Return those entries of SHARED_DIRECTORIES that are below STATIC_ROOT, relative to that."""
    return [os.path.relpath(entry, STATIC) for entry in entries if Path(entry).is_relative_to(STATIC)]


def find_in_release(release: Path) -> list[Unshared]:
    """Return what was written since the installation. Return nothing if that has not ended."""
    try:
        status = (release / "installed").stat()
    except FileNotFoundError:
        return []
    # The machine's disk may have been restored or moved file by file, for example with rsync.
    is_copy = status.st_ctime - status.st_mtime > 1
    return find_unshared_static(release / "static", status.st_mtime_ns, is_copy=is_copy)


def find_unshared_static(root: Path, since: int, *, is_copy: bool = False) -> list[Unshared]:
    """Return what was written after the Unix time `since`, in nanoseconds."""
    files = dict(_files(root, since, is_copy=is_copy))
    written = sorted(name for name, is_new in files.items() if is_new)
    if not written:
        return []
    installed = [name for name, is_new in files.items() if not is_new]
    taken = {Path(), *(parent for name in installed for parent in Path(name).parents)}
    groups = defaultdict(list)
    for name in written:
        free = [parent for parent in Path(name).parents if parent not in taken]
        groups[free[-1] if free else Path(name).parent].append(name)
    found = []
    for directory, names in groups.items():
        entry = str(STATIC / directory)
        is_own = directory not in taken and bool(_STATIC_ENTRY.fullmatch(entry))
        digest = hashlib.sha256(ascii(names).encode()).hexdigest()
        found.append(Unshared(entry, os.path.relpath(names[0], directory), digest, is_own))
    return found


def _files(root: Path, since: int, *, is_copy: bool) -> Iterator[tuple[str, bool]]:
    """Yield the name of each file, and whether it is new. No page links to a hidden file."""
    for parent, directories, files in os.walk(root):
        directories[:] = [name for name in directories if not name.startswith(".")]
        for path in (Path(parent, name) for name in files if not name.startswith(".")):
            try:
                status = path.lstat()
            except OSError:  # the site may have removed it
                continue
            # Programs cannot set the ctime. But in a copy, all ctimes are new.
            changed_at = min(status.st_ctime_ns, status.st_mtime_ns) if is_copy else status.st_ctime_ns
            yield str(path.relative_to(root)), S_ISREG(status.st_mode) and changed_at > since
