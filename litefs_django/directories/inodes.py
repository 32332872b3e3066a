"""The inodes that Linux has for a shared directory, and the path of each.

A path here is the identity of a directory with one name (tree.py), so it stays valid when a parent is renamed.
"""

import errno
import itertools
import threading
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from litefs_django.directories.file import File
from litefs_django.directories.fuse import ROOT
from litefs_django.directories.store import Store
from litefs_django.directories.tree import NEW_ROOT, TreeEntry, as_error

# Linux looks up a name before each use, so a closed file is needed only for a moment.
_MAX_CLOSED = 1000


@dataclass(eq=False, slots=True)
class Directory:
    """The inode of a directory. It stands for `entry.identity`, wherever another node moves that."""

    number: int
    path: str | None  # where Linux has it; None once this node has removed it
    entry: TreeEntry
    parent: int = ROOT  # the inode in which Linux has it
    lookups: int = 0  # the replies that Linux has not forgotten


Inode = File | Directory


class Inodes:
    """The inodes of one mount, by number and by path.

    A path gets a new inode when another node changes its content. Handles of the old inode keep the old content.
    Hold `lock` for all methods but `get`, `add_handle`, `remove_handle` and `moving`. Take a file's own lock first.
    `lock` is reentrant.
    """

    def __init__(self, store: Store, first_number: int) -> None:
        self.lock = threading.Condition()
        self.open_files: set[File] = set()
        self._store = store
        self._numbers = itertools.count(first_number)
        self._by_number: dict[int, Inode] = {ROOT: Directory(ROOT, "", NEW_ROOT, lookups=1)}
        self._by_path: dict[str, Inode] = {}  # the newest one
        self._closed: OrderedDict[File, None] = OrderedDict()  # in the order of their last use
        self._moving: list[str] = []  # the paths of running calls of `moving`; one can be there twice

    def get(self, number: int) -> Inode:
        """Return an inode. Raise ESTALE for a file that was dropped: Linux then looks up its name again."""
        try:
            return self._by_number[number]
        except KeyError:
            raise as_error(errno.ESTALE) from None

    def at(self, path: str) -> Inode | None:
        return self._by_path.get(path)

    def wait_for_path(self, inode: Inode, name: str = "") -> str | None:
        """Return the inode's path, or that of a name in it, once this node neither renames nor removes it."""
        while True:
            path = inode.path
            if isinstance(inode, Directory):
                path = f"{inode.entry.identity}/{name}" if name else inode.entry.identity
            if path not in self._moving:
                return path
            self.lock.wait()

    def assign(self, path: str, entry: TreeEntry, parent: int = ROOT) -> Inode:
        """Return the inode for an entry of the database, and count that as a lookup.

        A directory that another node has moved gets a second inode. Linux allows only one place for the first, and
        cannot move it during a rename() (fs/dcache.c: __d_unalias).
        """
        inode = self._by_path.get(path)
        if isinstance(inode, File) and inode.has_content_of(entry):
            inode.refresh(entry)
        elif isinstance(inode, Directory) and (inode.entry.identity, inode.parent) == (entry.identity, parent):
            inode.entry = entry
        else:
            return self.add(path, entry, parent)
        self._count_lookup(inode)
        return inode

    def add(self, path: str | None, entry: TreeEntry, parent: int = ROOT) -> Inode:
        """Return a new inode, which replaces the path's old one, and count that as a lookup."""
        number = next(self._numbers)
        inode = Directory(number, path, entry, parent) if entry.is_directory else File(self._store, number, path, entry)
        self._by_number[number] = inode
        if path is not None:
            self._by_path[path] = inode
        self._count_lookup(inode)
        return inode

    def _count_lookup(self, inode: Inode) -> None:
        if isinstance(inode, Directory):
            inode.lookups += 1
        elif not inode.handles:
            self._keep_closed(inode)

    def _keep_closed(self, file: File) -> None:
        """Record the use of a file without handles. If there are too many, drop the one that was used longest ago."""
        self._closed[file] = None
        self._closed.move_to_end(file)
        if len(self._closed) > _MAX_CLOSED:
            oldest, _ = self._closed.popitem(last=False)
            self._drop(oldest)

    def forget(self, number: int, lookups: int) -> None:
        """Drop a directory that Linux no longer has. Files are limited by _MAX_CLOSED instead."""
        inode = self._by_number.get(number)
        if isinstance(inode, Directory) and number != ROOT:
            inode.lookups -= lookups
            if not inode.lookups:
                self._drop(inode)

    def add_handle(self, file: File) -> None:
        """Count a new handle. Call `remove_handle` at its end."""
        with self.lock:
            self.wait_for_path(file)
            self.get(file.number)  # raises ESTALE if the file was dropped
            file.handles += 1
            self.open_files.add(file)
            self._closed.pop(file, None)

    def remove_handle(self, file: File) -> None:
        with file.lock:
            with self.lock:
                file.handles -= 1
                if file.handles:
                    return
                self.open_files.remove(file)
                # The copy ends with the last handle. The next lookup gets a new inode with the stored content.
                if file.needs_copy or file.error:
                    self._drop(file)
                else:
                    self._keep_closed(file)
                copy = file.take_copy()
            if copy is not None:
                copy.close()  # without the lock of the names, because freeing a large file takes long

    def _drop(self, inode: Inode) -> None:
        del self._by_number[inode.number]
        self.take_name(inode)
        if isinstance(inode, File):
            self._closed.pop(inode, None)

    def take_name(self, inode: Inode) -> bool:
        """Let the inode's path no longer lead to it. Return False if that is so already."""
        if inode.path is None or self._by_path.get(inode.path) is not inode:
            return False
        del self._by_path[inode.path]
        return True

    @contextmanager
    def moving(self, old: str, new: str | None = None, new_parent: int = ROOT) -> Iterator[None]:
        """Rename or remove a path if the block succeeds. Meanwhile, no file at these paths is used by name."""
        paths = [old] if new is None else [old, new]
        with ExitStack() as stack:
            with self.lock:
                self._moving += paths
                stack.callback(self._end_move, paths)
                files = [file for file in self.open_files if file.path in paths]
            # The locks keep them from being saved. A fixed order avoids a deadlock with another move.
            for file in sorted(files, key=lambda file: file.number):
                stack.enter_context(file.lock)
            yield
            with self.lock:
                if isinstance(directory := self.at(old), Directory):
                    directory.parent = new_parent
                if new is not None:
                    self._move(new, None)  # it is replaced
                self._move(old, new)

    def _move(self, old: str, new: str | None) -> None:
        for inode in {self.at(old), *self.open_files, *self._closed}:
            if inode is not None and inode.path == old:
                had_name = self.take_name(inode)
                inode.path = new
                if had_name and new is not None:
                    self._by_path[new] = inode

    def _end_move(self, paths: list[str]) -> None:
        with self.lock:
            for path in paths:
                self._moving.remove(path)
            self.lock.notify_all()
