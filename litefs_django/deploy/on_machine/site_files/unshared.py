"""Finds the files that the site has written on one node, and tells its owner how to share them."""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from stat import S_ISREG

STATIC = "STATIC_ROOT"  # begins an entry of SHARED_DIRECTORIES that is below that directory

_STATIC_ENTRY = re.compile(rf"{STATIC}(/\w[\w.~-]*)+", re.ASCII)  # what common/configuration.py accepts
_RENAME_NS = 1_000_000_000  # the usual limit of the time from writing files.json to renaming it
_CODE_SUFFIXES = (".py", ".html", ".css", ".js")
_DATABASE = re.compile(r"\.(sqlite3?|db)(-\w+)?$")
_OF_ONE_NODE = re.compile(r"\.(log(\.[\d_-]+)?(\.gz)?|pid|lock|djcache)$")


@dataclass(frozen=True)
class Unshared:
    """The new files in one directory."""

    directory: str  # named as in LITEFS_DEPLOY
    example: str  # the file that decides the fix
    digest: str  # of all names, to compare the nodes
    is_own: bool  # True if the directory has nothing that a deploy must update

    @property
    def is_static(self) -> bool:
        return Path(self.directory).is_relative_to(STATIC)

    @property
    def message(self) -> str:
        return f"The site has written files in {self.directory!r} that the other nodes lack, such as {self.example!r}."

    def fix(self, file: str) -> tuple[str, list[str]]:
        """Return the hint, and the lines to add to the settings `file`."""
        if _DATABASE.search(self.example) and not self.is_static:
            return "SQLite files cannot be shared. Add the database to DATABASES.", []
        hint = ""
        if self.is_static:
            hint = "If they are built from your assets, let BUILD do that (with django-compressor: COMPRESS_OFFLINE). "
        if not self.is_own:
            return f"{hint}Make the site write these files to a separate directory with a plain name.", []
        if _OF_ONE_NODE.search(self.example) and not self.is_static:
            return f"To let each node keep its own, add to {file}:", [adding_line("DIRECTORIES", [self.directory])]
        return f"{hint}To share the files, add to {file}:", [adding_line("SHARED_DIRECTORIES", [self.directory])]

    def describe(self, file: str) -> str:
        hint, lines = self.fix(file)
        return "\n      ".join([f"{self.message}\n  {hint}", *lines])


def below_static(entries: Iterable[str]) -> list[str]:
    """Return those entries of SHARED_DIRECTORIES that are below STATIC_ROOT, relative to that."""
    return [os.path.relpath(entry, STATIC) for entry in entries if Path(entry).is_relative_to(STATIC)]


def adding_line(key: str, names: Iterable[str]) -> str:
    """Return a line for a settings file that adds the names to the list LITEFS_DEPLOY[key]."""
    return f'LITEFS_DEPLOY.setdefault("{key}", []).extend({json.dumps(sorted(set(names)), ensure_ascii=False)})'


def find_unshared(project: Path, root: Path, since: int, skipped: Collection[Path] = ()) -> list[Unshared]:
    """Return what was written below `root` after the Unix time `since`, in nanoseconds.

    The directories are named relative to `project`, which is the directory of manage.py.
    """
    written, installed = _split_by_age(root, since, skipped)
    return list(_describe_site(project, root, written, installed))


def find_unshared_static(
    root: Path, since: int, skipped: Collection[Path] = (), collected: Iterable[str] = ()
) -> list[Unshared]:
    """Like `find_unshared`, for STATIC_ROOT. `collected` are the files that a deploy would add to it."""
    written, installed = _split_by_age(root, since, skipped)
    return list(_describe_static(written, chain(installed, collected)))


def find_in_release(release: Path, project: Path) -> list[Unshared]:
    """Return what was written since the installation. Return nothing if that has not ended."""
    try:
        status = (release / "files.json").stat()
    except FileNotFoundError:
        return []
    since = status.st_mtime_ns
    # The machine's disk may have been restored or moved file by file, for example with rsync.
    is_copy = status.st_ctime_ns - since > _RENAME_NS
    site = _split_by_age(release / "site", since, is_copy=is_copy)
    static = _split_by_age(release / "static", since, is_copy=is_copy)
    return [*_describe_site(project, release / "site", *site), *_describe_static(*static)]


def _describe_site(project: Path, root: Path, written: list[str], installed: Iterable[str]) -> Iterator[Unshared]:
    if not written:
        return
    directories = own_directories(installed, written)
    for directory, names in _group(written, directories).items():
        entry = os.path.relpath(root / directory, project)
        yield _describe(entry, directory, names, is_own=entry.isprintable() and directory in directories)


def _describe_static(written: list[str], installed: Iterable[str]) -> Iterator[Unshared]:
    written = [name for name in written if "/." not in f"/{name}"]  # no page links to a hidden file
    if not written:
        return
    # A deploy must update each static file, whatever its suffix.
    directories = own_directories(installed, written, is_all_code=True)
    for directory, names in _group(written, directories).items():
        entry = str(STATIC / directory)
        is_valid = bool(_STATIC_ENTRY.fullmatch(entry))
        yield _describe(entry, directory, names, is_own=is_valid and directory in directories)


def _describe(entry: str, directory: Path, names: list[str], *, is_own: bool) -> Unshared:
    # Databases come first, and the files of one node last, so that the example's fix suits the whole directory.
    example = min(names, key=lambda name: (not _DATABASE.search(name), bool(_OF_ONE_NODE.search(name))))
    digest = hashlib.sha256(ascii(names).encode()).hexdigest()
    return Unshared(entry, os.path.relpath(example, directory), digest, is_own)


def _split_by_age(
    root: Path, since: int, skipped: Collection[Path] = (), *, is_copy: bool = False
) -> tuple[list[str], list[str]]:
    """Return the names of the newer files, and those of the others.

    The ctime decides, because programs cannot set it. But if `root` is a copy, all ctimes are new, so the mtime does.
    """
    written: list[str] = []
    installed: list[str] = []
    for parent, directories, files in os.walk(root):
        directories[:] = [name for name in directories if name != "__pycache__" and Path(parent, name) not in skipped]
        for path in (Path(parent, name) for name in files):
            try:
                status = path.lstat()
            except OSError:  # the site may have removed it
                continue
            changed_at = min(status.st_ctime_ns, status.st_mtime_ns) if is_copy else status.st_ctime_ns
            if S_ISREG(status.st_mode) and changed_at > since:
                written.append(str(path.relative_to(root)))
            else:
                installed.append(str(path.relative_to(root)))
    return sorted(written), installed


def _group(names: Iterable[str], directories: Collection[Path]) -> Mapping[Path, list[str]]:
    """Group the names by the one of `directories` that contains them, or else by their own directory."""
    groups = defaultdict(list)
    for name in names:
        parents = Path(name).parents
        directory = next((parent for parent in parents if parent in directories), parents[0])
        groups[directory].append(name)
    return groups


def own_directories(installed: Iterable[str], written: Iterable[str], *, is_all_code: bool = False) -> set[Path]:
    """Return the directories that would keep the written files, and that contain none of the release's code."""
    with_files = {Path()}
    with_code = {Path()}
    for path in map(Path, installed):
        if path.name.startswith("."):
            continue
        with_files.update(path.parents)
        if is_all_code or path.suffix in _CODE_SUFFIXES:
            with_code.update(path.parents)
    # Deploys would no longer update the code in a kept directory.
    directories = {Path(name).parent for name in written} - with_code
    found = set()
    for directory in directories:
        # Prefer the highest parent in which the release has installed nothing.
        unshipped_parents = [parent for parent in directory.parents if parent not in with_files]
        found.add(unshipped_parents[-1] if unshipped_parents else directory)
    return {directory for directory in found if found.isdisjoint(directory.parents)}
