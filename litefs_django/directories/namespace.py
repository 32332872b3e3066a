"""The names in a shared directory: those in the database, and the files that are open on this node."""

from __future__ import annotations

import errno
import os
import stat
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from litefs_django.directories.open_file import OpenFile
from litefs_django.directories.store import Store
from litefs_django.directories.tree import Entry, as_error, split

_READING_TIME = 1.0  # seconds for open handles to finish reading a file that another node has replaced


class Namespace:
    """`thread` is always the caller's id. All methods raise OSError."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._open: dict[str, OpenFile] = {}
        self._changed = threading.Condition()  # guards `_open`; take a file's lock first

    def find(self, path: str, thread: int) -> Entry | None:
        entry = self._find_here(path, thread)
        # A replica can have a row before the file that it names.
        if entry is None and self._store.catch_up(path):
            entry = self._find_here(path, thread)
        return entry

    def _find_here(self, path: str, thread: int) -> Entry | None:
        with self._changed:
            return self._resolve(path, thread)[0]

    def _resolve(self, path: str, thread: int | None) -> tuple[Entry | None, OpenFile | None]:
        """Return the entry, and its open file. Call this with the lock.

        Linux has one size and one page cache for a path. So before it learns of another node's content, the handles of
        the old content must be closed, or fail. Until then, a `thread` that has such a handle gets the old entry.
        """
        while True:
            file = self._open.get(path)
            if file is not None and file.error:
                del self._open[path]
                continue
            if file is not None and file.is_changed:
                return file.entry, file
            known = file.entry if file else None
            entry = self._store.find(path)
            if file is not None and file.entry is not known:  # a write has happened during the query
                continue
            if file is None or entry is None:
                return entry, None
            if entry.content == file.entry.content:
                file.refresh(entry)
                return file.entry, file
            file.outdated_at = file.outdated_at or time.monotonic()
            left = file.outdated_at + _READING_TIME - time.monotonic()
            if left <= 0:
                file.error = errno.ESTALE
            elif thread in file.openers:
                return file.entry, file
            else:
                self._changed.wait(left)

    def open(self, path: str, thread: int, flags: int, mode: int | None = None) -> OpenFile:
        """With a `mode`, create the file if it is missing. Other nodes see a new file once it is saved."""
        if flags & os.O_ACCMODE != os.O_RDONLY and mode is None:
            self._store.catch_up(path)
        with self._changed:
            entry, file = self._resolve(path, None)
            if entry is not None and entry.is_directory:
                raise as_error(errno.EISDIR)
            if entry is not None and mode is not None and flags & os.O_EXCL:
                raise as_error(errno.EEXIST)
            if file is None:
                file = self._add(path, entry, flags, mode)
            file.openers.append(thread)
            return file

    def _add(self, path: str, entry: Entry | None, flags: int, mode: int | None) -> OpenFile:
        if entry is not None:
            file = OpenFile(self._store, path, entry)
        elif mode is None:
            raise as_error(errno.ENOENT)
        else:
            now = time.time_ns()
            file = OpenFile(self._store, path, Entry(stat.S_IFREG | stat.S_IMODE(mode), 0, now, now, None))
            file.replaces = None if flags & os.O_TRUNC and not flags & os.O_EXCL else ""
            if flags & os.O_EXCL:
                file.forbid_appending()
        if removed := self._open.get(path):  # by another node
            removed.error = errno.ESTALE
        self._open[path] = file
        return file

    def release(self, file: OpenFile, thread: int) -> None:
        """End a handle that `thread` has opened."""
        with self._changed:
            file.openers.remove(thread)
            if file.openers:
                return
            if file.path is not None and self._open.get(file.path) is file:
                del self._open[file.path]
            self._changed.notify_all()
        file.close()

    def find_open(self, path: str) -> OpenFile | None:
        file = self._open.get(path)
        return None if file is None or file.error else file

    def children(self, path: str) -> dict[str, int]:
        self._store.catch_up(path)
        unsaved = self._unsaved_children(path)  # first, because they may be saved at any time
        return self._store.query(lambda tree: tree.children(path), path) | unsaved

    def _unsaved_children(self, path: str) -> dict[str, int]:
        files = {each: file for each, file in self._open.copy().items() if file.is_changed and not file.error}
        return {split(each)[1]: file.entry.mode for each, file in files.items() if split(each)[0] == path}

    def remove_file(self, path: str) -> None:
        with self._locked(path) as files:
            if self._is_stored(path, files):
                self._store.change("remove", path, False, paths=[path])
            self._move(files, {path: None})

    def remove_directory(self, path: str) -> None:
        if self._unsaved_children(path):
            raise as_error(errno.ENOTEMPTY)
        self._store.change("remove", path, True, paths=[path])

    def rename(self, old: str, new: str) -> None:
        if self._unsaved_children(new):
            raise as_error(errno.ENOTEMPTY)
        with self._locked(old, new) as files:
            if not self._is_stored(old, files):
                files[old].replaces = None
            elif self._is_being_filled(old, files):  # other nodes keep the content of `new` until it is saved
                self._store.change("remove", old, False, paths=[old])
                files[old].replaces = None
            else:
                self._store.change("rename", old, new, paths=[old, new])
            moved = {path: new + path.removeprefix(old) for path in files if is_within(path, old)}
            self._move(files, {**dict.fromkeys(files), **moved})

    def set_attributes(self, path: str, permissions: int | None = None, modified: int | None = None) -> None:
        file = self.find_open(path)
        with file.lock if file else ExitStack():
            if file is None or not file.is_changed:
                self._store.change("set_attributes", path, permissions, modified, paths=[path])
            if file is not None:
                file.set_attributes(permissions, modified)

    def _is_stored(self, path: str, files: dict[str, OpenFile]) -> bool:
        """Return False for a new file that only this node has."""
        if path not in files or not files[path].is_changed:
            return True
        return files[path].replaces != "" and self._store.find(path) is not None

    def _is_being_filled(self, path: str, files: dict[str, OpenFile]) -> bool:
        """Return True for an unsaved file whose stored content is empty, as after mkstemp()."""
        stored = self._store.find(path) if path in files and files[path].is_changed else None
        return stored is not None and not stored.is_directory and not stored.size

    @contextmanager
    def _locked(self, *paths: str) -> Iterator[dict[str, OpenFile]]:
        """Yield the open files at and below these paths. None of them is saved during the block."""
        files = {
            each: file
            for each, file in sorted(self._open.copy().items())
            if not file.error and any(is_within(each, path) for path in paths)
        }
        with ExitStack() as stack:
            for file in files.values():
                stack.enter_context(file.lock)
            yield files

    def _move(self, files: dict[str, OpenFile], targets: dict[str, str | None]) -> None:
        """Give open files their new paths. A removed one gets None."""
        with self._changed:
            still_open = [path for path, file in files.items() if self._open.get(path) is file]
            for path in still_open:
                del self._open[path]
            for path in still_open:
                target = targets[path]
                files[path].path = target
                if target is not None:
                    self._open[target] = files[path]


def is_within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")
