"""Copies files between a local directory and a shared one, without its mount."""

import errno
import hashlib
import os
import sqlite3
import stat
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import IO, NamedTuple

from litefs_django.db.used_ids.upload_names import DELETED, marker
from litefs_django.directories import links
from litefs_django.directories.changes import NO_FILE, NewFile
from litefs_django.directories.store import PART_SIZE, Store
from litefs_django.directories.tree import Tree, TreeEntry, as_error, split

# These errors are not caused by a single file.
OF_THE_CLUSTER = (errno.EROFS, errno.EIO, errno.ENOSPC)
_BATCH_FILES = 500
_MAX_STEM = 50  # characters, so that a conflict's name has less than 255 bytes

NOT_A_FILE = "it is a pipe, a socket or a device"
OUTER_DIRECTORY = "it is a link to a directory outside, whose files no other node would get"
NOT_UTF8 = "its name is not UTF-8"


@dataclass
class Brought:
    """The names of the files that were copied, of the links whose name is taken, and the reasons for the rest."""

    copied: list[str] = field(default_factory=list)
    conflicts: list[str] = field(default_factory=list)
    failures: dict[str, str] = field(default_factory=dict)
    renamed: dict[str, str] = field(default_factory=dict)  # files whose name was taken, with that of their copy
    # Each entry that needs no further copy, with the mark that shows it: its own, or the marker of its deleted name.
    marks: dict[str, str] = field(default_factory=dict)


def bring_along(
    store: Store,
    directory: str | Path,
    report: Callable[[int, int], None] | None = None,
    root: Path | None = None,
    source_of: Callable[[str], str] = str,
) -> Brought:
    """Copy each local file, link and empty directory once, so that one which the site deletes does not come back.

    Replace nothing. Raise OSError if the cluster cannot save anything. Call `report(done, total)` for each entry.
    `root` is the directory's real path, if a mount hides it there. `source_of(path)` is what to copy for a path.
    """
    root = root or Path(os.path.realpath(directory))
    brought = Brought()
    total = sum(1 for _ in _walk(str(directory), failures={}))
    batch = _Batch(store, root, brought)
    for done, (name, path) in enumerate(_walk(str(directory), brought.failures)):
        if report is not None:
            report(done, total)
        source = source_of(path)
        is_added = batch.add(name, source)
        if not is_added:
            _bring(store, root, name, source, brought)
    batch.save()
    return brought


class _SmallFile(NamedTuple):
    name: str
    local_path: str
    content: bytes
    new: NewFile


class _Batch:
    """Stores small files together, because a commit costs more than reading a hundred of them."""

    def __init__(self, store: Store, root: Path, brought: Brought) -> None:
        self._store = store
        self._root = root
        self._brought = brought
        self._files: list[_SmallFile] = []
        self._size = 0
        self._max_size = store.part_size()

    def add(self, name: str, path: str) -> bool:
        """Add a file, and save the batch if it is full. Return False if this is not an ordinary small file."""
        if _is_reserved(name):
            return False
        try:
            status = os.lstat(path)
            if not stat.S_ISREG(status.st_mode) or status.st_size > self._max_size:
                return False
            with open(path, "rb", buffering=0) as file:
                content = file.read()
            mark = _mark(name, hashlib.sha256(content).digest())
        except OSError, UnicodeError:  # `_bring` reports it
            return False
        new = NewFile(f"/{name}", len(content), status.st_mode | stat.S_IWUSR, status.st_mtime_ns, mark)
        self._files.append(_SmallFile(name, path, content, new))
        self._size += new.size
        if len(self._files) >= _BATCH_FILES or self._size >= self._max_size:
            self.save()
        return True

    def save(self) -> None:
        """Store the files that have not been copied before. Raise OSError if the cluster cannot save anything."""
        files = self._files
        self._files = []
        self._size = 0
        marks = [mark for file in files for mark in (file.new.mark, marker(file.name))]
        known = self._store.query(lambda tree: tree.find_marks(marks))
        missing = [file for file in files if file.new.mark not in known]
        self._brought.marks |= {file.name: file.new.mark for file in files if file.new.mark in known}
        has_used_name = any(marker(file.name) in known for file in missing)
        if missing and not has_used_name:
            try:
                self._store.add_files([file.new for file in missing], b"".join(file.content for file in missing))
            except OSError as error:
                if error.errno in OF_THE_CLUSTER:
                    raise
            else:
                self._brought.copied += [file.name for file in missing]
                self._brought.marks |= {file.name: file.new.mark for file in missing}
                return
        # Some name is taken, or has been. Each file then gets its own result.
        for file in missing:
            _bring(self._store, self._root, file.name, file.local_path, self._brought)


def _bring(store: Store, root: Path, name: str, path: str, brought: Brought) -> None:
    """Copy one entry, and record the result. Raise OSError if the cluster cannot save anything."""
    try:
        mode = os.lstat(path).st_mode
        if stat.S_ISDIR(mode):
            _bring_directory(store, name, brought)
        elif stat.S_ISLNK(mode):
            _bring_link(store, root, name, path, brought)
        else:
            _bring_file(store, name, path, brought)
    except UnicodeError:
        brought.failures[name] = NOT_UTF8
    except OSError as error:
        if error.errno in OF_THE_CLUSTER:
            raise
        brought.failures[name] = str(error.strerror)


def _mark(name: str, digest: bytes) -> str:
    """Return the mark that records the copy of a file with this content."""
    return hashlib.sha256(name.encode() + digest).hexdigest()[:32]


def _walk(directory: str, failures: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the path of each file, link and empty directory. Add unreadable ones to `failures`."""

    def record(error: OSError) -> None:
        failures[os.path.relpath(error.filename, directory)] = str(error.strerror)

    for parent, directories, files in os.walk(directory, onerror=record):
        relative = os.path.relpath(parent, directory)
        if parent != directory and not directories and not files:
            yield relative, parent
        linked = [name for name in directories if os.path.islink(f"{parent}/{name}")]
        for name in sorted(files + linked):
            yield f"{relative}/{name}".removeprefix("./"), f"{parent}/{name}"


def _bring_directory(store: Store, name: str, brought: Brought) -> None:
    mark = _mark(f"{name}/", b"")
    if not store.has_mark(mark):
        _refuse_reserved(name)
        make_directories(store, f"/{name}")
        store.change("add_marks", [mark])
    brought.marks[name] = mark


def _bring_link(store: Store, root: Path, name: str, path: str, brought: Brought) -> None:
    """Copy the link itself. Its target may be a secret."""
    target = os.readlink(path)
    if os.path.isdir(path) and not Path(os.path.realpath((root / name).parent / target)).is_relative_to(root):
        brought.failures[name] = OUTER_DIRECTORY
        return
    stored = links.to_stored(target, root)
    mark = _mark(f"{name}\0", stored)
    if known := store.query(lambda tree: _find_earlier_mark(tree, name, mark)):
        brought.marks[name] = known
        return
    _refuse_reserved(name)
    make_directories(store, split(f"/{name}")[0])
    with suppress(FileExistsError):  # compare below
        store.add_link(f"/{name}", stored, os.lstat(path).st_mtime_ns, mark)
        brought.copied.append(name)
        brought.marks[name] = mark
        return
    entry = store.find(f"/{name}")
    if entry is not None and entry.is_link and store.read_link(entry) == stored:
        store.change("add_marks", [mark])
        brought.marks[name] = mark
    else:
        brought.conflicts.append(name)


def _bring_file(store: Store, name: str, path: str, brought: Brought) -> None:
    status = os.lstat(path)
    if not stat.S_ISREG(status.st_mode):
        brought.failures[name] = NOT_A_FILE
        return
    with open(path, "rb") as file:
        digest = hashlib.file_digest(file, "sha256").digest()
        mark = _mark(name, digest)
        if known := store.query(lambda tree: _find_earlier_mark(tree, name, mark)):
            brought.marks[name] = known
            return
        entry = TreeEntry(status.st_mode | stat.S_IWUSR, file.tell(), status.st_mtime_ns, 0, None)
        stored_as = _put_beside_others(store, name, file, entry, digest)
    brought.marks[name] = mark
    if stored_as == name:
        brought.copied.append(name)
    elif stored_as is not None:
        brought.renamed[name] = stored_as


def _put_beside_others(store: Store, name: str, file: IO[bytes], entry: TreeEntry, digest: bytes) -> str | None:
    """Store a file and its mark. Return the name that it has got; None if its own name has the same content."""
    mark = _mark(name, digest)
    if _put_if_free(store, name, file, entry, mark):
        return name
    if _mark_if_equal(store, name, digest, mark):
        return None
    # Nodes that have kept their own uploads may have different files with one name. The mount must hide neither.
    taken = PurePosixPath(name)
    other = str(taken.with_stem(f"{taken.stem[:_MAX_STEM]}.conflict-{digest.hex()[:16]}"))
    # Another node may have had the same file.
    if _put_if_free(store, other, file, entry, mark) or _mark_if_equal(store, other, digest, mark):
        return other
    raise as_error(errno.EEXIST)


def _put_if_free(store: Store, name: str, file: IO[bytes], entry: TreeEntry, mark: str) -> bool:
    if store.find(f"/{name}") is not None:
        return False
    try:
        put(store, name, file, entry, replaces=NO_FILE, mark=mark)
    except FileExistsError:  # another node has just created it
        return False
    return True


def _mark_if_equal(store: Store, name: str, digest: bytes, mark: str) -> bool:
    if store.find(f"/{name}") is None:
        store.catch_up(f"/{name}")
    if stored_digest(store, f"/{name}") != digest:
        return False
    store.change("add_marks", [mark])
    return True


def _find_earlier_mark(tree: Tree, name: str, mark: str) -> str | None:
    """Return `mark` if the file has been copied, or its name's marker if the site has deleted that name."""
    if tree.has_mark(mark):
        return mark
    if tree.has_mark(marker(name)) and tree.find(f"/{name}") is None:
        return marker(name)
    return None


def put(store: Store, name: str, file: IO[bytes], entry: TreeEntry, *, replaces: str | None, mark: str) -> None:
    """Store a file, and create its parents."""
    _refuse_reserved(name)
    make_directories(store, split(f"/{name}")[0])
    store.save(f"/{name}", file.fileno(), entry, replaces, mark)


def _is_reserved(name: str) -> bool:
    return f"{name}/".startswith(DELETED)


def _refuse_reserved(name: str) -> None:
    if _is_reserved(name):
        raise as_error(errno.EPERM)


def make_directories(store: Store, path: str) -> None:
    """Create the directory with this full path and its parents, unless they exist."""
    if store.find(path) is None:
        make_directories(store, split(path)[0])
        with suppress(FileExistsError):  # another node has created it
            store.change("make_directory", path, 0o755)


def stored_digest(store: Store, path: str) -> bytes | None:
    """Return the SHA-256 of a shared file; None if there is none."""
    entry = store.find(path)
    if entry is None or not entry.is_file:
        return None
    digest = hashlib.sha256()
    for offset in range(0, entry.size, PART_SIZE):
        digest.update(store.read(entry, offset, PART_SIZE))
    return digest.digest()


def directory_names(copy: Path) -> list[str]:
    """Return the shared directories in a copy of the database, also those that are no longer mounted."""
    with closing(sqlite3.connect(copy)) as connection:
        if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'litefs_entries'").fetchone():
            return []
        return [name for (name,) in connection.execute("SELECT DISTINCT directory FROM litefs_entries")]


def write_out(store: Store, target: Path) -> int:
    """Write all files and links into a new local directory, and return their number. Use a copy of the database."""
    target.mkdir(parents=True)
    count = 0
    directories = {""}
    for name, entry in store.query(lambda tree: list(tree.descendants(""))):
        parent, last = split(name)
        # Only a forged database has such a name. Its parent could be a link to any place.
        if parent not in directories or last in (".", ".."):
            raise as_error(errno.EINVAL)
        path = Path(f"{target}{name}")
        if entry.is_directory:
            path.mkdir()
            directories.add(name)
            continue
        if entry.is_link:
            path.symlink_to(links.for_copy(store.read_link(entry), name))
        else:
            with path.open("xb") as file:
                store.copy(entry, file)
            path.chmod(entry.mode & 0o777 | stat.S_IRUSR)
        os.utime(path, ns=(entry.modified, entry.modified), follow_symlinks=False)
        count += 1
    return count
