"""Notices code that uses files in MEDIA_ROOT, while the uploads are in the database.

An audit hook sees most calls. os.stat() and the headers of a response have no audit event, so they get wrappers.
The watch changes no result, and makes no query.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from contextlib import suppress
from functools import cache, wraps
from pathlib import Path
from typing import Any

from django.conf import settings
from django.http.response import ResponseHeaders

from litefs_django.checks.caches_sessions_uploads import local_storages
from litefs_django.checks.site_code import calling_line, is_removing_directories

logger = logging.getLogger("litefs_django.files")

ID = "litefs_django.W119"
PROBLEM = "Uploads are in the database, but the site expects them on the disk"
FIX = (
    "Use default_storage there, or keep the uploads on the disk of one machine. In a view that checks the permission, "
    "litefs_django.files.static.serve replaces Django's serve or a sendfile header."
)
RECORD = "LITEFS_MEDIA_ROOT_USES"  # this variable names a file that gets a line for each use
MAX_RECORD = 20_000  # bytes

_MAX_USES = 20
_MAX_NAME = 100  # characters
_READS = "looks for"
_WRITES = "writes"
_LISTS = "lists"
# For each audit event: what it does to its first arguments.
_EVENTS = {
    "open": (_READS,),
    "os.listdir": (_LISTS,),
    "os.remove": (_READS,),
    "os.rename": (_READS, _WRITES),
    "os.scandir": (_LISTS,),
    "pathlib.Path.glob": (_LISTS,),
    "pathlib.Path.rglob": (_LISTS,),
    "shutil.rmtree": (_READS,),
}
_SENDFILE = {"x-accel-redirect", "x-sendfile", "x-lighttpd-send-file", "x-litespeed-location"}

watch: Watch | None = None


def start_watch() -> None:
    """Watch this process, if it belongs to a deployed site or a local node. This cannot be undone."""
    global watch
    if watch is None and hasattr(settings, "SITE_URLCONF") and ID not in settings.SILENCED_SYSTEM_CHECKS:
        watch = Watch()
        watch.install()


def has_uploads_in_database() -> bool:
    from django.core.files.storage import default_storage

    return any(each.__module__ == "litefs_django.files.storage" for each in default_storage.__class__.__mro__)


@cache
def kept_directories() -> list[Path]:
    """Return the locations of other storages, and DIRECTORIES. A node's processes start beside manage.py."""
    named = getattr(settings, "LITEFS_DEPLOY", {}).get("DIRECTORIES", ())
    return [_real(each) for each in (*named, *(storage.location for storage in local_storages().values()))]


def _real(path: str | Path) -> Path:
    return Path(os.path.realpath(path))  # Path.resolve() may call os.stat(), which counts as a use


def upload_name(path: str | Path) -> str | None:
    """Return the name in the default storage for a path in MEDIA_ROOT, or None. MEDIA_ROOT itself is "."."""
    if not settings.MEDIA_ROOT:
        return None
    root = _real(settings.MEDIA_ROOT)
    real = _real(path)
    if not real.is_relative_to(root) or Path.cwd().is_relative_to(root):
        return None
    if any(real.is_relative_to(kept) for kept in kept_directories() if root in kept.parents):
        return None
    return real.relative_to(root).as_posix()


class Watch:
    """`uses` has the first use by each line of code.

    Reading a file that exists is harmless, unless `has_local_files`: then the machines would lack it.
    """

    def __init__(self) -> None:
        self.uses: dict[str, str] = {}
        self.has_local_files = False
        self._thread = threading.local()
        root = os.path.abspath(settings.MEDIA_ROOT or "/")
        self._directory_name = os.path.basename(root)
        self._real_root = os.path.realpath(root)

    def install(self) -> None:
        self._watch_headers()
        if self._directory_name:
            self._watch_events()
            self._watch_stat()

    def _watch_events(self) -> None:
        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _EVENTS:
                with suppress(Exception):  # the site's call must not fail
                    self._on_event(event, arguments)

        sys.addaudithook(on_event)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        is_write = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        for verb, path in zip((_WRITES,) if is_write else _EVENTS[event], arguments, strict=False):
            self._notice(verb, path)

    def _watch_stat(self) -> None:
        original = os.stat

        @wraps(original)
        def stat(path: Any, **options: Any) -> os.stat_result:
            try:
                return original(path, **options)
            except FileNotFoundError:
                with suppress(Exception):  # the site must get the original error
                    if os.path.splitext(path)[1]:  # many sites check for a directory, and then create it
                        self._notice(_READS, path)
                raise

        os.stat = _Builtin(stat)
        os.stat.__module__ = "os"
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in functions:
                functions.add(os.stat)

    def _watch_headers(self) -> None:
        original = ResponseHeaders.__setitem__

        def set_header(headers: ResponseHeaders, key: Any, value: Any) -> None:
            original(headers, key, value)
            if isinstance(key, str) and key.lower() in _SENDFILE:
                with suppress(Exception):  # the response must not fail
                    self._report(f"sets {key}, which sends no file")

        ResponseHeaders.__setitem__ = set_header  # type: ignore[method-assign]

    def _notice(self, verb: str, path: Any) -> None:
        if path is None or isinstance(path, int):
            return
        text = os.fsdecode(path)
        if self._directory_name not in text and self._real_root not in text:
            return
        if getattr(self._thread, "is_busy", False):  # the calls below use files, too
            return
        self._thread.is_busy = True
        try:
            name = upload_name(text)
            if name is not None and not self._is_harmless(verb, text):
                shown = Path("MEDIA_ROOT", name[:_MAX_NAME]).as_posix()
                self._report(f"{verb} {shown!r}")
        finally:
            self._thread.is_busy = False

    def _is_harmless(self, verb: str, path: str) -> bool:
        if verb == _READS:
            return os.path.exists(path) and not self.has_local_files
        if verb == _LISTS:
            return is_removing_directories()
        return any(map(Path(self._real_root).is_relative_to, kept_directories()))

    def _report(self, action: str) -> None:
        line = calling_line()
        if not line or line in self.uses or len(self.uses) >= _MAX_USES or not has_uploads_in_database():
            return
        self.uses[line] = f"{line} {action}"
        logger.warning("%s: %s. %s (%s)", PROBLEM, self.uses[line], FIX, ID)
        if RECORD in os.environ and "LITEFS_REHEARSAL" not in os.environ:  # a rehearsal must not write there
            _record(line, self.uses[line])


def _record(line: str, use: str) -> None:
    with open(os.environ[RECORD], "a+", encoding="utf-8") as file:
        file.seek(0)
        known = file.read(MAX_RECORD)
        if len(known) < MAX_RECORD and f"\n{line} " not in f"\n{known}":
            file.write(f"{use}\n")


class _Builtin(staticmethod):  # type: ignore[type-arg]
    """Like a built-in function, it gets no `self` if a class stores it, and is pickled by its name."""

    def __reduce__(self) -> str:
        return self.__name__
