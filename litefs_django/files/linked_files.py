"""Symbolic links, for the actions of `litefs_files` on a shared directory. Nothing is copied or deleted through one."""

import os
from collections.abc import Iterable
from pathlib import Path

from litefs_django.directories import links
from litefs_django.directories.publishing import is_static_file


def copy_link(source: Path, target: Path, name: str) -> bool:
    """Copy a link between two directories. Return False if the target has the same one. Raise OSError."""
    wanted = _portable_target(source, name)
    refuse_links(target, os.path.dirname(name))
    path = target / name
    if path.is_symlink() and _portable_target(target, name) == wanted:
        return False
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(wanted)
    return True


def _portable_target(directory: Path, name: str) -> str:
    stored = links.to_stored(os.readlink(directory / name), directory.resolve())
    return links.for_copy(stored, f"/{name}")


def stays_link(source: Path, name: str) -> bool:
    """Return True if an import copies this as a link, and False for its content. Raise OSError if it leads outside."""
    if not (source / name).is_symlink():
        return False
    real = Path(os.path.realpath(source / name))
    if real.is_relative_to(source.resolve()):
        return True
    if is_static_file(real):
        return False
    raise OSError(f"it is a link to {real}, outside of the directory. Remove it, or replace it by a copy.")


def refuse_links(directory: Path, name: str) -> None:
    """Raise OSError if a write to this name would follow a link."""
    path = directory
    for part in Path(name).parts:
        path /= part
        if path.is_symlink():
            raise OSError(f"{path} is a link. Remove it.")


def needed_through_links(directory: Path, used: Iterable[str], found: Iterable[str]) -> set[str]:
    """Return the links among the names in `found`, their targets, and the files that `used` reaches through them."""
    linked = {name for name in found if (directory / name).is_symlink()}
    through = [name for name in used if not linked.isdisjoint(map(str, Path(name).parents))]
    root = directory.resolve()
    return linked | {os.path.relpath(os.path.realpath(root / name), root) for name in (*linked, *through)}
