"""Finds the files that Django's FileSystemStorage would serve from a directory."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path


def walk(directory: Path, prefix: str = "", parents: tuple[Path, ...] = ()) -> Iterator[tuple[str, str | None]]:
    """Yield the name of each file, with the reason why it cannot be copied, or None. Follow symbolic links."""
    parents = (*parents, directory.resolve())
    try:
        paths = sorted(directory.iterdir())
    except OSError as error:
        yield prefix or str(directory), f"{error.strerror}."
        return
    for path in paths:
        name = prefix + path.name
        try:
            mode = path.stat().st_mode
        except OSError as error:
            yield (
                name,
                f"it is a link to {path.readlink()}: {error.strerror}."
                if os.path.islink(path)
                else f"{error.strerror}.",
            )
            continue
        if not stat.S_ISDIR(mode):
            yield name, _problem(name, mode)
        elif any(parent.is_relative_to(path.resolve()) for parent in parents):
            yield name, f"it is a link to {path.resolve()}, which contains the link. Remove it."
        else:
            yield from walk(path, f"{name}/", parents)


def _problem(name: str, mode: int) -> str | None:
    if not stat.S_ISREG(mode):
        return "it is a pipe, a socket or a device."
    try:
        name.encode()
    except UnicodeEncodeError:
        return "its name is not UTF-8. Rename it, for example with convmv."
    return None
