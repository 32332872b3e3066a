"""Keeps a symbolic link in a shared directory from publishing a file outside of it. This runs in the site's processes.

A rename, or a change of another link, can give a link a new meaning at any time. So the opened file is checked.
"""

import filecmp
import os
from contextlib import suppress
from functools import cache, wraps
from pathlib import Path, PosixPath
from typing import IO, Any

from django.apps import apps
from django.contrib.staticfiles import finders
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.storage import FileSystemStorage
from django.http import Http404
from django.views import static

from litefs_django.conf import site_conf
from litefs_django.conf.directories import real_shared_path


@cache
def guard_django() -> None:
    """Patch the two parts of Django that open a file by a name that visitors can choose."""
    static.Path = served_path  # type: ignore[assignment, attr-defined]
    original = FileSystemStorage._open  # type: ignore[attr-defined]

    @wraps(original)
    def _open(storage: FileSystemStorage, name: str, mode: str = "rb") -> Any:
        path = storage.path(name)
        root = _shared_root(path)
        if root is None:
            return original(storage, name, mode)
        error = SuspiciousFileOperation(f"A symbolic link leads {name!r} out of the shared directory {root}.")
        # These modes change the file before it can be checked.
        if set(mode) & set("wax+") and not Path(os.path.realpath(path)).is_relative_to(root):
            raise error
        file = original(storage, name, mode)
        if not _may_publish(_opened_path(file), root):
            file.close()
            raise error
        return file

    FileSystemStorage._open = _open  # type: ignore[attr-defined]


def served_path(name: str | Path) -> Path:
    """Return the path of a file to serve. It and its open() raise Http404 if it leads out of a shared directory."""
    root = _shared_root(name)
    if root is None:
        return Path(name)
    # A listing, a size or a time must not be published either.
    with suppress(ValueError):  # no file has a name with a null character
        if _may_publish(Path(os.path.realpath(name)), root):
            return _ServedPath(name)
    raise Http404


class _ServedPath(PosixPath):
    def open(self, *args: Any, **kwargs: Any) -> Any:
        file = super().open(*args, **kwargs)
        root = _shared_root(self)
        if root is not None and not _may_publish(_opened_path(file), root):
            file.close()
            raise Http404
        return file


def _opened_path(file: IO[Any]) -> Path:
    return Path(os.readlink(f"/proc/self/fd/{file.fileno()}"))


def _shared_root(name: str | Path) -> Path | None:
    """Return the real path of the first shared directory that this path enters."""
    if not site_conf.is_enabled():
        return None
    roots = [real_shared_path(root) for _, root in site_conf.get_settings().shared_directories]
    path = Path(name).absolute()
    for step in (*reversed(path.parents), path):
        with suppress(ValueError):  # a null character
            real = real_shared_path(step)
            for root in roots:
                if real.is_relative_to(root):
                    return root
    return None


def _may_publish(real: Path, root: Path) -> bool:
    return real.is_relative_to(root) or is_static_file(real)


def is_static_file(real: Path) -> bool:
    """Return True if a static file, which is public anyway, has this file's name and content.

    The file itself may belong to another node's or an earlier release's copy of the package.
    """
    if not apps.is_installed("django.contrib.staticfiles"):
        return False
    for start in range(len(real.parts) - 1, 0, -1):
        if real.parts[start].startswith("."):  # collectstatic leaves these out
            return False
        found = finders.find("/".join(real.parts[start:]))
        # STATICFILES_DIRS may contain the shared directory, and so the link itself.
        if found and _shared_root(found) is None and os.path.isfile(real) and filecmp.cmp(found, real, shallow=False):
            return True
    return False
