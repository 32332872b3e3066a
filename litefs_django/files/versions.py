"""Reads the version of an upload's name, which changes when its file is deleted, renamed or replaced (DESIGN.md)."""

from __future__ import annotations

import errno
import os
from contextlib import suppress

from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation

from litefs_django import conf, node
from litefs_django.db import current_request
from litefs_django.db.handed_out.upload_names import marker
from litefs_django.directories.store import Store
from litefs_django.directories.tree import Tree


def read(root: str, name: str) -> int:
    """Return the version of a normalized name in the directory `root`; 0 if it has had only one file. Raise OSError."""
    store = _find_store(root)
    if store is not None:
        # Async code may use a disk, but no database.
        with suppress(SynchronousOnlyOperation), current_request.without_forwarding():
            version = store.query(lambda tree: _of_plain_file(tree, name))
            if version is not None and node.is_primary():
                return version
            if version is not None:
                # Only the mount waits for changes that this node lacks. But it is missing while its process restarts.
                with suppress(OSError):
                    return max(version, _through_mount(root, name))
                return version
    # A link shows another file when its target is replaced.
    target = os.path.relpath(os.path.realpath(os.path.join(root, name)), os.path.realpath(root))
    return sum(_through_mount(root, each) for each in {name, target})


def _find_store(root: str) -> Store | None:
    if not apps.ready or not conf.is_enabled():
        return None
    directories = conf.get_settings().shared_directories
    return next((Store(name) for name, path in directories if os.fspath(path) == root), None)


def _of_plain_file(tree: Tree, name: str) -> int | None:
    """Return None for a missing file and for a link. A path through a link is missing, too."""
    entry = tree.find(f"/{name}")
    if entry is None or not entry.is_file:
        return None
    return tree.name_version(marker(name)) or 0


def _through_mount(root: str, name: str) -> int:
    try:
        return os.stat(os.path.join(root, marker(name))).st_mtime_ns
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR):
            return 0
        raise
