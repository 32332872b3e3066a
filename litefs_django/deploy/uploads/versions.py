"""Reads the version of an upload's name, which changes when its file is deleted, renamed or replaced (DESIGN.md)."""

import errno
import hashlib
import os
import time
from contextlib import suppress
from functools import lru_cache

from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.db import current_request
from litefs_django.db.used_ids.upload_names import marker
from litefs_django.directories import database
from litefs_django.directories.store import Store
from litefs_django.directories.tree import Tree
from litefs_django.ipc import shared_mounts
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import has_file
from litefs_django.system.errors import MountError

_CACHED_NAMES = 2000
_KEEP_POSITION = 1.0  # seconds; after a failover, a TXID can belong to another transaction

# The last position that was read for each database, and the time.monotonic() at which it expires.
_positions: dict[str, tuple[Position, float]] = {}
# The positions of the site's databases when this replica last had the files of all its rows.
_caught_up_at: list[Position | None] = []


def read(root: str, name: str) -> int:
    """Return the version of a normalized name in the directory `root`; 0 if it has had only one file. Raise OSError."""
    directory = _find_directory(root)
    version = None
    if directory is not None:
        with suppress(SynchronousOnlyOperation):  # async code may use a disk, but no database
            version = _query(directory, name)
    if version is None:
        return _with_target(root, name)
    if node.is_primary():
        return version
    # Only the mount has the changes that this replica lacks. But it does not answer while its process restarts.
    with suppress(OSError):
        return max(version, _through_mount(root, name))
    return version


def read_cached(root: str, name: str) -> int:
    """Like `read`, but faster for a page with many URLs. The result may lack a change that is being committed."""
    directory = _find_directory(root)
    if directory is not None:
        with suppress(SynchronousOnlyOperation, MountError):
            if node.is_primary() or _catch_up(root):
                version = _query_once(directory, name, _position(database.NAME))
                return _with_target(root, name) if version is None else version
    return read(root, name)


def _position(name: str) -> Position | None:
    """Return a database's position. Asking LiteFS takes as long as a query, so first look for a newer transaction."""
    settings = site_conf.get_settings()
    position, expires = _positions.get(name, (None, 0.0))
    if position is not None and time.monotonic() < expires:
        is_stored = has_file(settings.data_path, name, position.txid)
        if is_stored and not has_file(settings.data_path, name, position.txid + 1):
            return position
    position = LiteFSMount(settings.mount_path, settings.run_path).position(name)
    if position is not None:
        _positions[name] = (position, time.monotonic() + _KEEP_POSITION)
    return position


def _catch_up(root: str) -> bool:
    """Return True if this replica's database has the files of all its rows. The mount waits for them."""
    global _caught_up_at
    settings = site_conf.get_settings()
    positions = [_position(entry.name) for entry in settings.databases]
    if positions != _caught_up_at:
        try:
            _through_mount(root, "")
        except OSError:
            return False
        _caught_up_at = positions
    return not shared_mounts.backlog_txid(settings.run_path)


def _find_directory(root: str) -> str | None:
    if not apps.ready or not site_conf.is_enabled():
        return None
    return next((name for name, path in site_conf.get_settings().shared_directories if os.fspath(path) == root), None)


@lru_cache(maxsize=_CACHED_NAMES)
def _query_once(directory: str, name: str, position: Position | None) -> int | None:
    """`position` is only a key of the cache."""
    return _query(directory, name)


def _query(directory: str, name: str) -> int | None:
    with current_request.without_forwarding():  # no view runs twice because of a file
        return Store(directory).query(lambda tree: _of_plain_file(tree, name))


def _of_plain_file(tree: Tree, name: str) -> int | None:
    """Return None for a missing file and for a link. A path through a link is missing, too."""
    entry = tree.find(f"/{name}")
    if entry is None or not entry.is_file:
        return None
    return tree.name_version(marker(name)) or 0


def _with_target(root: str, name: str) -> int:
    """Ask the mount. A link shows another file when its target is replaced, so both versions count."""
    target = os.path.relpath(os.path.realpath(os.path.join(root, name)), os.path.realpath(root))
    version = sum(_through_mount(root, each) for each in {name, target})
    # Only public files are served from outside, and their paths differ between releases.
    if target == name or target.startswith("../"):
        return version
    # The target's name counts, too: any link on the way may be changed to lead to another file.
    return version + int.from_bytes(hashlib.sha256(os.fsencode(target)).digest()[:8])


def _through_mount(root: str, name: str) -> int:
    try:
        return os.stat(os.path.join(root, marker(name))).st_mtime_ns
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR):
            return 0
        raise
