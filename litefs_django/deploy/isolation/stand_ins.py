"""Gives an isolated run its own versions of the outside files that ordinary sites write.

These are logs, SQLite files, and what the site writes while it starts or runs system checks. The guard checks each call
afterwards, so a call that this module misses is refused.
"""

import builtins
import io
import logging
import os
import shutil
import sqlite3
import stat
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial, update_wrapper
from types import ModuleType
from typing import Any
from urllib.parse import quote, urlencode

from litefs_django.deploy.isolation import callers, real_paths
from litefs_django.deploy.isolation.rules import Isolation
from litefs_django.system import authorizers

MAX_SIZE = 100 << 20  # bytes of a file that is copied; the local nodes copy each SQLite file
_SUPPORTS = (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids)
_Function = Callable[..., Any]
_real_lstat = os.lstat


class StandIns:
    """Replaces the file functions of Python. Each replacement gets the original as `call`, and may change its path.

    Each passes its path through `_for_reading` or `_for_writing`. These return the same object if the path gets no
    stand-in. A path that is relative to a descriptor (`dir_fd`) gets none, unless the replacement resolves it first.
    """

    def __init__(self, isolation: Isolation, *, is_confined: bool) -> None:
        self._is_confined = is_confined  # the kernel refuses outside writes, too
        self._isolation = isolation
        self._written: dict[str, str] = {}  # this process's stand-ins, by the absolute path as the site spells it
        self._removed: set[str] = set()  # the real paths that the site believes it has removed

    def install(self) -> None:
        _wrap(self._open, "open", builtins, io)
        _wrap(self._open_descriptor, "open", os)
        _wrap(self._open_temporary, "NamedTemporaryFile", tempfile)
        _wrap(self._mkdir, "mkdir", os)
        _wrap(self._connect, "connect", sqlite3, sqlite3.dbapi2)
        authorizers.permanent.append(self._authorize)
        for name in ("rename", "replace"):
            _wrap(self._rename, name, os)
        for name in ("chmod", "utime"):
            _wrap(self._change, name, os)
        for name in ("remove", "rmdir", "unlink"):
            _wrap(self._remove, name, os)
        for name in ("access", "listdir", "scandir", "stat"):
            _wrap(self._use, name, os)
        _wrap(self._use, "lexists", os.path)
        _wrap(self._lstat, "lstat", os)
        _wrap(self._use, "rmtree", shutil)
        initialize = logging.FileHandler.__init__

        def initialize_log(handler: logging.FileHandler, filename: Any, *args: Any, **kwargs: Any) -> None:
            path = real_paths.of_content(filename)
            own = filename if self._isolation.may_write(path) else self._new_stand_in(path)
            initialize(handler, own, *args, **kwargs)

        logging.FileHandler.__init__ = initialize_log  # type: ignore[method-assign, assignment]

    def _open(self, call: _Function, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if not real_paths.is_writing_mode(mode):
            return call(self._for_reading(file), mode, *args, **kwargs)
        return call(self._for_writing(file, needs_content="w" not in mode), mode, *args, **kwargs)

    def _open_descriptor(self, call: _Function, path: Any, flags: int, mode: int = 0o777, *, dir_fd: Any = None) -> Any:
        if not flags & real_paths.WRITING:
            return call(self._for_reading(path) if dir_fd is None else path, flags, mode, dir_fd=dir_fd)
        if dir_fd is not None:
            path = real_paths.of_entry(path, dir_fd)  # the audit event lacks dir_fd
        return call(self._for_writing(path, needs_content=not flags & os.O_TRUNC), flags, mode)

    def _open_temporary(self, call: _Function, *args: Any, **kwargs: Any) -> Any:
        """Create the file in the directory's stand-in, because tempfile removes it with the original os.unlink."""
        if "dir" in kwargs:
            kwargs["dir"] = self._for_writing(kwargs["dir"], needs_content=False)
        return call(*args, **kwargs)

    def _mkdir(self, call: _Function, path: Any, mode: int = 0o777, *, dir_fd: Any = None) -> None:
        if self._removed and real_paths.of_entry(path, dir_fd) in self._removed:
            # The site expects no error, but the real directory still exists.
            return
        if dir_fd is not None:
            call(path, mode, dir_fd=dir_fd)
            return
        own = self._for_reading(path) if os.path.lexists(path) else self._for_writing(path, needs_content=False)
        has_stand_in = own is not path
        if has_stand_in and os.path.isdir(own):  # another process of the run may have made it
            return
        call(own, mode)

    def _rename(self, call: _Function, src: Any, dst: Any, **dir_fds: Any) -> None:
        if dir_fds:
            call(src, dst, **dir_fds)
            return
        if _gets_stand_ins():
            # Move a copy of an outside file, as when a log is rotated. The real file stays.
            if self._is_outside(src) and os.path.isfile(src):
                src = self._for_writing(src, needs_content=True)
            # If the source is still outside, the guard refuses the call, and the target needs no stand-in.
            if self._is_outside(dst) and not self._is_outside(src):
                dst = self._for_writing(dst, needs_content=False)
        else:
            # A view or a migration may move an existing stand-in, but gets a new one only in /tmp (DESIGN.md, rule 3).
            src = self._for_reading(src)
            if self._isolation.is_in_own_tmp(real_paths.of_entry(dst)):
                dst = self._for_writing(dst, needs_content=False)
        call(src, dst)

    def _remove(self, call: _Function, path: Any, *, dir_fd: Any = None) -> None:
        """Only note the removal of an outside file, where the call gets stand-ins. The real file stays."""
        if dir_fd is None:
            path = self._for_reading(path)
        real = real_paths.of_entry(path, dir_fd)
        if not self._isolation.may_write(real) and os.path.lexists(real) and _gets_stand_ins():
            self._removed.add(real)
        else:
            call(path, dir_fd=dir_fd)

    def _is_outside(self, path: Any) -> bool:
        return not self._isolation.may_write(real_paths.of_entry(path))

    def _change(self, call: _Function, path: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("dir_fd") is None:
            path = self._for_writing(path, needs_content=True)
        call(path, *args, **kwargs)

    def _use(self, call: _Function, path: Any = None, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("dir_fd") is None:
            path = self._for_reading(path)
        return call(path, *args, **kwargs)

    def _lstat(self, call: _Function, path: Any, *, dir_fd: Any = None) -> Any:
        """Prefer the real file, and ignore a stand-in that is a link: the guard resolves links with this call."""
        try:
            return call(path, dir_fd=dir_fd)
        except FileNotFoundError:
            own = self._for_reading(path)
            if dir_fd is not None or own is path or stat.S_ISLNK(_mode(own)):
                raise
            return call(own)

    def _for_reading(self, path: Any) -> Any:
        """Return the path's stand-in if the run has written one, or else the path itself."""
        if not isinstance(path, str | os.PathLike):
            return path
        name = os.fsdecode(path)
        if self._isolation.is_in_own_tmp(name):  # another process of the node may have written it
            own = self._isolation.stand_in(os.path.normpath(name))
            # A real directory wins, because its stand-in has only the new files.
            if _mode(own) and not stat.S_ISDIR(_mode(name)):
                return own
        if not self._written:  # the usual case, which needs no absolute path
            return path
        return self._written.get(os.path.abspath(path), path)

    def _for_writing(self, path: Any, *, needs_content: bool) -> Any:
        """Return the path's stand-in if it gets one, or else the path itself. `needs_content` copies the real file."""
        if not isinstance(path, str | os.PathLike):
            return path
        real = real_paths.of_content(path)
        if self._isolation.may_write(real):
            return path
        entry = real_paths.of_entry(path)
        if self._isolation.may_write(entry) and os.path.isfile(real):
            # The copy of the project has a link in place of this file (project_copy.py). Replace it by a copy.
            _copy(real, entry, os.replace)
            return path
        if not (self._isolation.is_in_own_tmp(real) or _gets_stand_ins()):
            return path
        own = self._new_stand_in(real)
        if os.path.isdir(real):  # the site still reads the real one
            os.makedirs(own, exist_ok=True)
            return own
        if needs_content and not os.path.exists(own) and _is_small_file(real):
            _copy(real, own, os.link)
        self._written[os.path.abspath(path)] = own
        return own

    def _new_stand_in(self, real: str) -> str:
        own = self._isolation.stand_in(real)
        os.makedirs(os.path.dirname(own), exist_ok=True)
        return own

    def _connect(self, call: _Function, database: Any, *args: Any, **kwargs: Any) -> Any:
        connection = call(self._own_database(database), *args, **kwargs)
        sqlite3.Connection.set_authorizer(connection, self._authorize)
        return connection

    def _own_database(self, name: Any) -> Any:
        """Return the name of the run's copy of an outside database. Return `name` if it is too large to copy."""
        real = real_paths.of_database(name)
        if real is None or self._isolation.may_write(real):
            return name
        own = self._new_stand_in(real)
        if os.path.exists(real) and not os.path.exists(own):
            if not _is_small_file(real) and not self._isolation.has_services:
                return name
            # Not with SQLite's backup: even a reader creates files beside a database.
            # The database comes last, because other processes use the copy as soon as that file exists.
            for suffix in ("-wal", "-journal", ""):
                with suppress(FileNotFoundError):
                    _copy(real + suffix, own + suffix, os.link)
        options = real_paths.uri_options(name)
        return f"file:{quote(own)}?{urlencode(options, doseq=True)}" if options else own

    def _authorize(self, action: int, name: str | None, *details: str | None) -> int:
        """Refuse ATTACH and VACUUM INTO of an outside file. SQLite passes no `name` for a parameter."""
        # That module's `attach` passes its file as a parameter, and only reads it.
        if action != sqlite3.SQLITE_ATTACH or callers.is_called_by("litefs_django.data.copying"):
            return sqlite3.SQLITE_OK
        if name is not None:
            real = real_paths.of_database(name)
            if real is None or self._isolation.may_write(real) or real_paths.is_read_only(name):
                return sqlite3.SQLITE_OK
        self._isolation.record("file", f"it attaches {name or 'another database'}")
        # The statement may only read, or name an allowed file. If the kernel blocks outside writes, let it decide.
        return sqlite3.SQLITE_OK if self._is_confined else sqlite3.SQLITE_DENY


def _gets_stand_ins() -> bool:
    """Return True for logging, the site's start and system checks. A migration or a view must get no stand-in."""
    if callers.is_logging():
        return True
    is_preparing = callers.is_starting() or callers.is_called_by("django.core.checks.registry")
    return is_preparing and not callers.running_migration()


class _Replacement(staticmethod):  # type: ignore[type-arg]
    """Behaves like a built-in function: it gets no `self` in a class, and is copied and pickled by its name."""

    def __reduce__(self) -> str:
        return self.__name__


def _wrap(wrapper: _Function, name: str, *modules: ModuleType) -> None:
    """Replace the function `name` in the modules. `wrapper` gets the original as its first argument."""
    original = getattr(modules[0], name)
    wrapped = _Replacement(update_wrapper(partial(wrapper, original), original))
    wrapped.__module__ = modules[0].__name__
    for module in modules:
        setattr(module, name, wrapped)
    for functions in _SUPPORTS:
        if original in functions:
            functions.add(wrapped)


def _mode(path: str) -> int:
    """Return the st_mode of a real file, or 0 if there is none."""
    try:
        return _real_lstat(path).st_mode
    except OSError:
        return 0


def _is_small_file(path: str) -> bool:
    return os.path.isfile(path) and os.path.getsize(path) <= MAX_SIZE


def _copy(source: str, target: str, publish: Callable[[str, str], None]) -> None:
    """Copy a file, and give it its name with `publish`, so that no other process of the run sees a partial copy.

    With os.link, an existing target stays. With os.replace, it is replaced.
    """
    with tempfile.TemporaryDirectory(dir=os.path.dirname(target)) as directory:
        copy = shutil.copy(source, directory)
        with suppress(FileExistsError):  # another process was faster
            publish(copy, target)
