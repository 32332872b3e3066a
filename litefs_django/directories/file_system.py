"""Answers Linux's requests for a shared directory. `fuse.py` lists the methods and their arguments."""

import errno
import itertools
import os
import stat
from pathlib import Path

from litefs_django.conf import site_conf
from litefs_django.db.used_ids.upload_names import DELETED
from litefs_django.directories import fuse, links
from litefs_django.directories.file import File
from litefs_django.directories.fuse import Request
from litefs_django.directories.handles import Handle, Handles
from litefs_django.directories.inodes import Directory, Inode
from litefs_django.directories.namespace import Namespace
from litefs_django.directories.store import Store
from litefs_django.directories.tree import NEW_ROOT, TreeEntry, as_error, split

# A hidden directory with an empty file for each name that was used. With this identity, a file's path is its mark.
_MARKS = NEW_ROOT._replace(identity=DELETED.removesuffix("/"))
_MARKS_PATH = f"/{_MARKS.identity}"
_RENAME_NOREPLACE = 1
_MAX_TIME = 2**63 - 1  # nanoseconds, in the year 2262; the largest number that SQLite stores


class FileSystem:
    """One mount. Its methods run in many threads.

    `handle` is the number that `open`, `create` or `open_directory` has chosen. Inodes and handles count up from
    `first_number`. `root` is the path of the mount, and `device` is its st_dev.
    """

    def __init__(self, store: Store, root: Path, device: int, first_number: int = fuse.ROOT + 1) -> None:
        self.names = Namespace(store, first_number)
        self._store = store
        self._root = root
        self._inodes = self.names.inodes
        self._handles = Handles(device, first_number)
        self._listing_numbers = itertools.count(first_number)
        self._listings: dict[int, list[tuple[str, int]]] = {}  # the names and modes of each open directory
        self._reopening: set[tuple[int, str | None]] = set()  # each thread and path whose open() has raised ESTALE

    def _inode(self, request: Request) -> Inode:
        return self._inodes.get(request.inode)

    def _path(self, request: Request, name: str) -> str:
        return self.names.path_of(self._inode(request), name)

    # Names

    def look_up(self, request: Request, name: str) -> bytes:
        path = self._path(request, name)
        inode = self._find_reserved(path) if _is_reserved(path) else self.names.find(self._inode(request), name)
        if not isinstance(inode, File):
            self._reopening.discard((request.thread, path))
        if inode is None:
            raise as_error(errno.ENOENT)
        return fuse.as_name(inode.number, self._as_shown(inode.entry))

    def _find_reserved(self, path: str) -> Inode | None:
        """Return the directory of the marks, or a mark in it. Its mtime is the version of its name."""
        if path == _MARKS_PATH:
            with self._inodes.lock:
                return self._inodes.assign(path, _MARKS)
        self._store.catch_up_with_rows(path)
        version = self._store.query(lambda tree: tree.name_version(path), path)
        if not version and not self._store.has_mark(path, path):
            return None
        with self._inodes.lock:
            return self._inodes.add(None, TreeEntry(stat.S_IFREG, 0, version or 0, 0, None))

    def forget(self, request: Request, lookups: int) -> None:
        with self._inodes.lock:
            self._inodes.forget(request.inode, lookups)

    def forget_many(self, request: Request, data: memoryview) -> None:
        with self._inodes.lock:
            for number, lookups in fuse.parse_forgotten(data):
                self._inodes.forget(number, lookups)

    def make_directory(self, request: Request, mode: int, name: str) -> bytes:
        _checked_new(self._path(request, name))
        inode = self.names.make_directory(self._inode(request), name, stat.S_IMODE(mode))
        return fuse.as_name(inode.number, inode.entry)

    def make_link(self, request: Request, data: memoryview) -> bytes:
        name, target = fuse.parse_link(data)
        inode = self.names.make_link(_checked_new(self._path(request, name)), links.to_stored(target, self._root))
        return fuse.as_name(inode.number, self._as_shown(inode.entry))

    def read_link(self, request: Request) -> bytes:
        return self._target(self._inode(request).entry)

    def _target(self, entry: TreeEntry) -> bytes:
        return os.fsencode(links.for_mount(self._store.read_link(entry), self._root))

    def _as_shown(self, entry: TreeEntry) -> TreeEntry:
        """Give a link the size of its target on this node. Programs choose their buffer by that."""
        return entry._replace(size=len(self._target(entry))) if entry.is_link else entry

    def remove_directory(self, request: Request, name: str) -> None:
        self.names.remove_directory(self._path(request, name))

    def remove_file(self, request: Request, name: str) -> None:
        path = self._path(request, name)
        self.names.remove_file(path)

    def rename(self, request: Request, new_parent: int, name: str, new_name: str) -> None:
        self.rename_with_flags(request, new_parent, 0, name, new_name)

    def rename_with_flags(self, request: Request, new_parent: int, flags: int, name: str, new_name: str) -> None:
        if flags & ~_RENAME_NOREPLACE:
            raise as_error(errno.EINVAL)
        old = self._path(request, name)
        parent = self._inodes.get(new_parent)
        _checked_new(self.names.path_of(parent, new_name))
        self.names.rename(old, parent, new_name, may_replace=not flags)

    def open_directory(self, request: Request) -> bytes:
        return fuse.as_handle(next(self._listing_numbers))

    def read_directory(self, request: Request, handle: int, first: int, size: int) -> bytes:
        if not first or handle not in self._listings:
            children = self.names.children(self._path(request, ""))
            self._listings[handle] = [(".", stat.S_IFDIR), ("..", stat.S_IFDIR), *children.items()]
        return fuse.as_listing(self._listings[handle], first, size)

    def release_directory(self, request: Request, handle: int) -> None:
        self._listings.pop(handle, None)

    # Attributes

    def get_attributes(self, request: Request) -> bytes:
        inode = self._inode(request)
        # A working directory and the root are used without a lookup.
        if isinstance(inode, Directory):
            inode.entry = self._store.find(inode.entry.identity) or inode.entry
        is_replaced = isinstance(inode, File) and self._inodes.at(inode.path or "") is not inode
        names = 0 if inode.path is None or is_replaced else 1
        return fuse.as_attributes(inode.number, self._as_shown(inode.entry), links=names)

    def set_attributes(
        self,
        request: Request,
        which: int,
        handle: int,
        size: int,
        seconds: int,
        nanoseconds: int,
        mode: int,
        user: int,
        group: int,
    ) -> bytes:
        inode = self._inode(request)
        if (which & fuse.SET_USER and user != os.getuid()) or (which & fuse.SET_GROUP and group != os.getgid()):
            raise as_error(errno.EPERM)
        permissions = modified = None
        if which & fuse.SET_MODE and mode != inode.entry.mode:  # Django sets the mode of each upload
            permissions = stat.S_IMODE(mode)
        if which & fuse.SET_SIZE and which & fuse.WITH_HANDLE:
            self._handles[handle].truncate(request.thread, size)
        elif which & fuse.SET_SIZE:
            self._truncate(request, size)
        elif which & fuse.SET_TIME:
            modified = max(-_MAX_TIME, min(seconds * 10**9 + nanoseconds, _MAX_TIME))
        if permissions is not None or modified is not None:
            self.names.set_attributes(inode, permissions, modified)
        return self.get_attributes(request)

    def _truncate(self, request: Request, size: int) -> None:
        file = self._open(request, os.O_WRONLY)
        try:
            file.truncate(size)
            file.save()
        finally:
            self._inodes.remove_handle(file)

    def check_access(self, request: Request, wanted: int) -> None:
        """Raise EACCES unless the mode allows this access. Each caller counts as the user of litefs_run."""
        entry = self._inode(request).entry
        allowed = (entry.mode & stat.S_IRWXU) >> 6
        if request.user == 0:
            may_execute = entry.is_directory or entry.mode & 0o111
            allowed = os.R_OK | os.W_OK | (os.X_OK if may_execute else 0)
        if wanted & ~allowed:
            raise as_error(errno.EACCES)

    def describe_disk(self, request: Request) -> bytes:
        return fuse.as_disk(os.statvfs(site_conf.get_settings().data_path))

    # Files

    def create(self, request: Request, flags: int, mode: int, name: str) -> bytes:
        file = self._create(request, flags, mode, name)
        handle = self._new_handle(request, file, flags, is_created=True)
        return fuse.as_name(file.number, file.entry) + fuse.as_handle(handle.number)

    def make_node(self, request: Request, mode: int, name: str) -> bytes:
        if not stat.S_ISREG(mode):
            raise as_error(errno.EPERM)  # as on other file systems without pipes and devices
        file = self._create(request, os.O_EXCL, mode, name)
        try:
            file.save()
        finally:
            self._inodes.remove_handle(file)
        return fuse.as_name(file.number, file.entry)

    def _create(self, request: Request, flags: int, mode: int, name: str) -> File:
        self._handles.refuse_journal(_checked_new(self._path(request, name)))
        return self.names.create(self._inode(request), name, flags, mode)

    def open(self, request: Request, flags: int) -> bytes:
        file = self._open(request, flags)
        handle = self._new_handle(request, file, flags, is_created=False)
        return fuse.as_handle(handle.number, needs_flush=handle.may_change)

    def _open(self, request: Request, flags: int) -> File:
        file = self._inode(request)
        assert isinstance(file, File)
        wanted = {os.O_RDONLY: os.R_OK, os.O_WRONLY: os.W_OK}.get(flags & os.O_ACCMODE, os.R_OK | os.W_OK)
        if flags & os.O_TRUNC:
            wanted |= os.W_OK
        if wanted & os.W_OK:
            self._require_newest(file, request.thread)
        self.check_access(request, wanted)
        self._inodes.add_handle(file)
        return file

    def _require_newest(self, file: File, thread: int) -> None:
        """Raise ESTALE if another node has replaced the file.

        Linux then looks up the name again, but only once. So the second attempt must not fail.
        """
        attempt = (thread, file.path)
        if attempt in self._reopening:
            self._reopening.discard(attempt)
            return
        if file.path is not None:
            self._store.catch_up(file.path)
        if not self.names.is_newest(file):
            self._reopening.add(attempt)
            raise as_error(errno.ESTALE)

    def _new_handle(self, request: Request, file: File, flags: int, *, is_created: bool) -> Handle:
        """Return a handle for a file that `_open` or `_create` has counted as open. After an error, undo that."""
        try:
            return self._handles.add(file, request.thread, flags, is_created=is_created)
        except BaseException:
            self._inodes.remove_handle(file)
            raise

    def read(self, request: Request, handle: int, offset: int, size: int) -> bytes:
        return self._handles[handle].file.read(offset, size)

    def write(self, request: Request, handle: int, offset: int, flags: int, data: memoryview) -> bytes:
        # Not the handle's flags: Linux writes a memory map through any handle, also one that appends.
        self._handles[handle].write(request.thread, data, None if flags & os.O_APPEND else offset)
        return fuse.as_written(len(data))

    def sync(self, request: Request, handle: int) -> None:
        self._handles[handle].file.save()

    def flush(self, request: Request, handle: int) -> None:
        self._handles.flush(self._handles[handle], request.thread)

    def release(self, request: Request, handle: int) -> None:
        ended = self._handles[handle]
        try:
            self._handles.remove(ended)
        finally:
            self._inodes.remove_handle(ended.file)


def _is_reserved(path: str) -> bool:
    return path == _MARKS_PATH or split(path)[0] == _MARKS.identity


def _checked_new(path: str) -> str:
    if _is_reserved(path):
        raise as_error(errno.EPERM)
    return path
