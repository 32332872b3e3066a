"""The targets of symbolic links. The database has them as they were given, with one exception:

b"../b.png"                 as given
b"/srv/shop/static/a.png"   as given
b"\\0/avatars/a.png"         was an absolute path into the shared directory, which a node may have elsewhere
"""

import os
import posixpath
import re
import sys
from pathlib import Path

from litefs_django.ipc import shared_mounts

_ROOT = "\0"  # no real target has this character
_MAX_LINKS = 40  # as in Linux

# The directories that a deploy replaces, and the path that leads to the newest of each (deploy/layout.py).
DEPLOYED = f"/srv/litefs-{os.environ.get('LITEFS_SITE', 'site')}"
_SUCCESSORS = {
    r"releases/[^/]+": "current",
    r"venvs/[^/]+/lib/python[^/]+": f"current/venv/lib/python3.{sys.version_info.minor}",
}


def to_stored(target: str, root: Path) -> bytes:
    """Return the content of a new link in the shared directory with the real path `root`."""
    inner = _path_below(root, target) if target.startswith("/") else None
    return os.fsencode(target if inner is None else _ROOT + inner)


def _path_below(root: Path, target: str) -> str | None:
    """Return the end of `target` if its beginning leads to `root`.

    os.path.realpath() would look into the mount, where Linux has locked a directory for the new link.
    """
    current = Path("/")
    parts = target.split("/")
    followed = 0
    while parts and followed <= _MAX_LINKS:
        part = parts.pop(0)
        current = current.parent if part == ".." else current / part
        if current == root:
            rest = "/".join(["", *parts])
            return rest if target.endswith(rest) else None  # otherwise, a link outside chooses the file
        if shared_mounts.is_mounted(current):
            return None
        if os.path.islink(current):
            followed += 1
            link = os.readlink(current)
            parts[:0] = link.split("/")
            current = Path("/") if link.startswith("/") else current.parent
    return None


def for_mount(stored: bytes, root: Path) -> str:
    """Return the target on this node. A link into a release that is gone leads into the current one.

    Packages like Oscar link a file of their own once, and fail if that link leads nowhere.
    """
    target = os.fsdecode(stored)
    if target.startswith(_ROOT):
        return f"{root}{target.removeprefix(_ROOT)}"
    for pattern, successor in _SUCCESSORS.items():
        found = re.match(f"({re.escape(DEPLOYED)}|/srv/litefs-[a-z0-9]+)/{pattern}", target)
        # A copy of another site's data, as on staging, has links into that site.
        if found and (found[1] != DEPLOYED or not os.path.exists(found[0])):
            return f"{DEPLOYED}/{successor}{target[found.end() :]}"
    return target


def for_copy(stored: bytes, path: str) -> str:
    """Return the target for the link with this full path, in a copy of the directory that can be moved anywhere."""
    target = os.fsdecode(stored)
    if not target.startswith(_ROOT):
        return target
    to_root = posixpath.relpath("/", posixpath.dirname(path))
    rest = target.removeprefix(_ROOT).lstrip("/")
    return f"{to_root}/{rest}".removeprefix("./") if rest else to_root
