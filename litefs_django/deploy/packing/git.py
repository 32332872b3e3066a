"""Asks git about the project: which files it tracks and ignores, and from which commit a release is packed."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from litefs_django.deploy.errors import DeployError
from litefs_django.system.paths import exists

# With --directory, git names an ignored directory instead of its files.
_LIST_IGNORED = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")


class Commit(NamedTuple):
    """The hash of HEAD, or "" without one, and the project's files that differ from it, relative to its root."""

    hash: str = ""
    changed: Sequence[str] = ()  # tracked ones
    added: Sequence[str] = ()  # untracked ones
    deleted: Sequence[str] = ()


def find_commit(root: Path, shipped: Collection[Path]) -> Commit:
    """Return the commit of the project in `root`. Only the shipped and the deleted files count as changes."""
    try:
        committed = _git(root, "ls-tree", "-z", "--name-only", "HEAD")
        head = _git(root, "rev-parse", "HEAD")[0].strip()
        changed = list_changed(root, "HEAD")
        untracked = _paths(root, "ls-files", "-z", "--others", "--exclude-standard")
    except OSError, subprocess.CalledProcessError:  # no git, no repository, or no commit yet
        return Commit()
    if not committed:  # a repository around the project, such as the home directory
        return Commit()
    # git names a repository inside the project instead of its files.
    covered = {each for path in shipped for each in (path, *path.parents)}
    return Commit(
        head,
        changed=[name for name in changed if root / name in covered],
        added=sorted(path.relative_to(root).as_posix() for path in untracked & covered),
        deleted=[name for name in changed if not os.path.lexists(root / name)],
    )


def list_changed(root: Path, commit: str) -> list[str]:
    """Return the tracked files below `root` that differ from this commit. Raise CalledProcessError."""
    return _git(root, "diff", "-z", "--name-only", "--no-renames", "--relative", commit, "--", ".")


def contains(root: Path, commit: str) -> bool:
    """Return True if HEAD is this commit, or descends from it."""
    try:
        _git(root, "merge-base", "--is-ancestor", commit, "HEAD")
    except subprocess.CalledProcessError:  # also if the repository has never fetched it
        return False
    return True


def has_changes_of(root: Path, commit: str) -> bool:
    """Return True if merging this commit would not change HEAD, as after a rebase or a squash."""
    try:
        merged = _git(root, "merge-tree", "--write-tree", "HEAD", commit)
    except subprocess.CalledProcessError:  # a conflict, an unknown commit, or a git before 2.38
        return False
    return merged == _git(root, "rev-parse", "HEAD^{tree}")


def is_shallow(root: Path) -> bool:
    return _git(root, "rev-parse", "--is-shallow-repository")[0].strip() == "true"


def list_ignored_and_tracked(directory: Path) -> tuple[set[Path], set[Path]]:
    """Return these paths below a directory. Its .gitignore files also count without a repository.

    Raise DeployError if git is needed, and is missing or fails: ignored files may contain secrets.
    """
    is_in_repository = any(exists(path / ".git") for path in (directory, *directory.resolve().parents))
    if shutil.which("git") is None:
        if is_in_repository or exists(directory / ".gitignore"):
            raise DeployError(f"Leaving out the files that {directory} ignores needs git. Install it.")
        return set(), set()
    try:
        # A repository such as the home directory may ignore the whole project.
        if is_in_repository and (exists(directory / ".git") or not is_ignored(directory)):
            return _paths(directory, *_LIST_IGNORED), _paths(directory, "ls-files", "-z")
        # git reads .gitignore files only for a repository, so it gets an empty one.
        with tempfile.TemporaryDirectory() as empty:
            _git(Path(empty), f"--git-dir={empty}", "init", "--quiet", "--bare")
            return _paths(directory, f"--git-dir={empty}", "--work-tree=.", *_LIST_IGNORED), set()
    except subprocess.CalledProcessError as error:
        reason = os.fsdecode(error.stderr).strip()
        raise DeployError(f"git cannot list the files that {directory} ignores:\n{reason}") from error


def is_ignored(path: Path) -> bool | None:
    """Return True if git ignores the path; None without git or a repository."""
    directory, name = (path, ".") if os.path.isdir(path) else (path.parent, path.name)
    try:
        _git(directory, "check-ignore", "--", name)
    except subprocess.CalledProcessError as error:
        return False if error.returncode == 1 else None  # git-check-ignore(1)
    except FileNotFoundError:
        return None
    return True


def is_tracked(path: Path) -> bool:
    """Return True if a file is committed or staged. No .gitignore applies to it then."""
    try:
        return bool(_git(path.parent, "--literal-pathspecs", "ls-files", "-z", "--", path.name))
    except OSError, subprocess.CalledProcessError:  # no git, or no repository
        return False


def _paths(directory: Path, *arguments: str) -> set[Path]:
    return {directory / name for name in _git(directory, *arguments)}


def _git(directory: Path, *arguments: str) -> list[str]:
    """Return the NUL-separated parts of git's output. Raise CalledProcessError."""
    ended = subprocess.run(["git", "--no-optional-locks", *arguments], cwd=directory, capture_output=True, check=True)
    return [os.fsdecode(part) for part in ended.stdout.split(b"\0") if part]
