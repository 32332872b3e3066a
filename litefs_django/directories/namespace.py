"""The names in a shared directory: those in the database, and the files that only this node has."""

import errno
import logging
import os
import stat
import time
from contextlib import suppress

from litefs_django.directories.changes import ANY_FILE, NO_FILE
from litefs_django.directories.file import File
from litefs_django.directories.inodes import Directory, Inode, Inodes
from litefs_django.directories.store import Store
from litefs_django.directories.tree import TreeEntry, as_error, new_id, split

logger = logging.getLogger("litefs_django.directories")


class Namespace:
    """Finds, creates and renames inodes. All methods raise OSError. Each inode that they return counts as a lookup."""

    def __init__(self, store: Store, first_number: int) -> None:
        self.inodes = Inodes(store, first_number)
        self._store = store

    def path_of(self, inode: Inode, name: str = "") -> str:
        with self.inodes.lock:
            path = self.inodes.wait_for_path(inode, name)
        if path is None:
            raise as_error(errno.ENOENT)
        return path

    def find(self, parent: Inode, name: str) -> Inode | None:
        inode = self._find_here(parent, name)
        # A replica can have a row before the file that it names.
        if inode is None and self._store.catch_up_with_rows(self.path_of(parent, name)):
            inode = self._find_here(parent, name)
        return inode

    def _find_here(self, parent: Inode, name: str = "") -> Inode | None:
        """Return the inode of a name without waiting for replication. Without `name`, use the path of `parent`.

        The query runs without the lock, so this node may rename or save the file meanwhile. Its result therefore counts
        only if the state is the same before and after it. Usually, the loop runs twice.
        """
        state_before_query = None
        entry = None
        while True:
            with self.inodes.lock:
                path = self.path_of(parent, name)
                known = self.inodes.at(path)
                if isinstance(known, File) and known.is_unsaved:
                    return known
                state = (path, known, None if known is None else known.entry.content)
                if state == state_before_query:
                    if entry is not None:
                        return self.inodes.assign(path, entry, parent.number)
                    if isinstance(known, File):  # another node has deleted it
                        self.inodes.take_name(known)
                    return None
            state_before_query = state
            entry = self._store.find(path)

    def is_newest(self, file: File) -> bool:
        """Return False if the file is removed, or another node has replaced it."""
        return file.path is not None and self._find_here(file) is file

    def create(self, parent: Inode, name: str, flags: int, mode: int) -> File:
        """Open a file, and create it if it is missing. Other nodes see a new file once it is saved."""
        ignores_old_file = flags & os.O_TRUNC and not flags & os.O_EXCL
        if not ignores_old_file:  # the lookup may have reused an answer of the primary
            self._store.catch_up(self.path_of(parent, name))
        file = self._find_here(parent, name)
        if file is not None and flags & os.O_EXCL:
            raise as_error(errno.EEXIST)
        if isinstance(file, Directory):
            raise as_error(errno.EISDIR)
        if file is not None and file.entry.is_link:  # another node has just created it
            raise as_error(errno.ESTALE)  # Linux looks up the name again
        with self.inodes.lock:
            if file is None:
                now = time.time_ns()
                entry = TreeEntry(stat.S_IFREG | stat.S_IMODE(mode), 0, now, now, None)
                file = self.inodes.add(self.path_of(parent, name), entry)
                assert isinstance(file, File)
                file.replaces = ANY_FILE if ignores_old_file else NO_FILE
                if flags & os.O_EXCL:
                    file.forbid_appending()
            self.inodes.add_handle(file)
        return file

    def keep_contents(self) -> None:
        """Let each open file keep its content, which the database deletes soon after it was replaced."""
        for file in self.inodes.open_files.copy():
            try:
                file.keep_content()
            except OSError as error:
                logger.warning("cannot keep the old content of an open file: %s", error.strerror)

    def children(self, path: str) -> dict[str, int]:
        """Return the mode of each name in a directory."""
        self._store.catch_up_with_rows(path)
        unsaved = self._unsaved_children(path)  # first, because they may be saved at any time
        return self._store.query(lambda tree: tree.children(path), path) | unsaved

    def _unsaved_children(self, path: str) -> dict[str, int]:
        with self.inodes.lock:
            files = {file.path: file for file in self.inodes.open_files if file is self._find_unsaved(file.path)}
        return {split(child)[1]: file.entry.mode for child, file in files.items() if child and split(child)[0] == path}

    def _find_unsaved(self, path: str | None) -> File | None:
        file = None if path is None else self.inodes.at(path)
        return file if isinstance(file, File) and file.is_unsaved else None

    def _has_unsaved_children(self, path: str) -> bool:
        directory = self.inodes.at(path)  # Linux has just looked it up
        return isinstance(directory, Directory) and bool(self._unsaved_children(directory.entry.identity))

    def make_directory(self, parent: Inode, name: str, permissions: int) -> Inode:
        path = self.path_of(parent, name)
        identity = new_id()
        self._store.change("make_directory", path, permissions, identity, paths=[path, identity])
        now = time.time_ns()
        with self.inodes.lock:
            return self.inodes.add(
                path, TreeEntry(stat.S_IFDIR | permissions, 0, now, now, None, identity), parent.number
            )

    def make_link(self, path: str, target: bytes) -> Inode:
        entry = self._store.add_link(path, target, time.time_ns())
        with self.inodes.lock:
            return self.inodes.add(path, entry)

    def remove_file(self, path: str) -> None:
        with self.inodes.moving(path):
            if not self._is_only_here(path):
                self._store.change("remove", path, False, paths=[path])

    def remove_directory(self, path: str) -> None:
        if self._has_unsaved_children(path):
            raise as_error(errno.ENOTEMPTY)
        with self.inodes.moving(path):
            self._store.change("remove", path, True, paths=[path])

    def rename(self, old: str, new_parent: Inode, new_name: str, *, may_replace: bool) -> None:
        new = self.path_of(new_parent, new_name)
        if new == old:  # through two inodes of one directory
            return
        if self._has_unsaved_children(new):
            raise as_error(errno.ENOTEMPTY)
        with self.inodes.moving(old, new, new_parent.number):
            unsaved = self._find_unsaved(old)
            if unsaved is not None and not may_replace:
                unsaved.save()  # only the primary can give it the name
            elif unsaved is not None and (self._is_only_here(old) or self._remove_if_empty(old)):
                # The database has nothing to rename. Other nodes keep the content of `new` until the file is saved.
                unsaved.replaces = ANY_FILE
                return
            self._store.change("rename", old, new, may_replace, paths=[old, new])

    def set_attributes(self, inode: Inode, permissions: int | None, modified: int | None) -> None:
        if isinstance(inode, Directory):
            path = self.path_of(inode)
            with suppress(FileNotFoundError):  # it has been removed, but is still open
                self._store.change("set_attributes", path, permissions, modified, paths=[path, inode.path or path])
            inode.entry = inode.entry.with_attributes(permissions, modified)
            return
        is_newest = self.is_newest(inode)
        with inode.lock:
            if is_newest and not inode.is_changed and inode.path is not None:
                self._set_stored_attributes(inode.path, permissions, modified, inode.entry.identity)
            inode.entry = inode.entry.with_attributes(permissions, modified)

    def _set_stored_attributes(self, path: str, permissions: int | None, modified: int | None, identity: str) -> None:
        try:
            self._store.change("set_attributes", path, permissions, modified, identity, paths=[path])
        except OSError as error:
            if error.errno == errno.ESTALE:  # Linux looks up the name again, and must then find the new file
                self._store.catch_up(path)
            raise

    def _is_only_here(self, path: str) -> bool:
        """Return True for a new file that is not saved yet."""
        file = self._find_unsaved(path)
        return file is not None and (file.replaces == NO_FILE or self._store.find(path) is None)

    def _remove_if_empty(self, path: str) -> bool:
        """Remove a stored file without content, as mkstemp() leaves it. Return False if there is none."""
        stored = self._store.find(path)
        if stored is None or stored.is_directory or stored.size:
            return False
        try:
            self._store.change("remove", path, False, True, paths=[path])
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:  # another node has written it
                raise
            return False
        return True
