"""The git commit from which a release is packed."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple


class Commit(NamedTuple):
    """The hash of HEAD, or "" without one, and whether the project's files differ from that commit."""

    hash: str = ""
    has_changes: bool = False


def find_commit(root: Path, shipped: Collection[Path]) -> Commit:
    """Return the commit of the project in `root`. An untracked file is a change only if it is shipped."""
    try:
        committed = _git(root, "ls-tree", "-z", "--name-only", "HEAD")
        head = _git(root, "rev-parse", "HEAD")[0].strip()
        changed = _git(root, "status", "-z", "--untracked-files=no", "--", ".")
        untracked = {root / name for name in _git(root, "ls-files", "-z", "--others", "--exclude-standard")}
    except (OSError, subprocess.CalledProcessError):  # no git, no repository, or no commit yet
        return Commit()
    if not committed:  # a repository around the project, such as the home directory
        return Commit()
    has_new_files = any(untracked.intersection([path, *path.parents]) for path in shipped)
    return Commit(head, bool(changed) or has_new_files)


def _git(directory: Path, *arguments: str) -> list[str]:
    """Return the NUL-separated parts of git's output."""
    ended = subprocess.run(["git", "--no-optional-locks", *arguments], cwd=directory, capture_output=True, check=True)
    return [os.fsdecode(part) for part in ended.stdout.split(b"\0") if part]
