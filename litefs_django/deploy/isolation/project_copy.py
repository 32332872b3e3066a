"""Copies a project with its data, also what git ignores. Symbolic links replace what would take long to copy."""

import os
import shutil
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

MAX_ENTRIES = 3000  # of a directory without code, with all below it
MAX_SIZE = 30 << 20  # bytes of the copied files; the largest ones become links
_OF_TOOLS = {".git", ".hg", ".tox", ".nox", ".mypy_cache", ".ruff_cache", "node_modules", "site-packages"}
_OF_ENVIRONMENTS = {"pyvenv.cfg", "conda-meta"}


@dataclass
class _Tree:
    """The result of a scan. `files` maps paths to sizes. The paths in `linked` become symbolic links."""

    directories: list[str] = field(default_factory=list)
    files: dict[str, int] = field(default_factory=dict)
    linked: list[str] = field(default_factory=list)
    read_only: list[str] = field(default_factory=list)

    def add(self, other: _Tree) -> None:
        self.directories += other.directories
        self.files |= other.files
        self.linked += other.linked
        self.read_only += other.read_only


def copy_project(
    root: Path, targets: Collection[Path], *, without: Collection[Path] = (), writable: Collection[Path] = ()
) -> list[Path]:
    """Copy `root` to each target. Return the directories of data that an isolated run can only read.

    These have too many files, unless they must be `writable`, or are links out of the project. A linked file behaves
    like a copy, because the run replaces the link before it writes.
    """
    root = root.resolve()
    left_out = {os.path.realpath(path) for path in (*without, *targets)}
    tree = _Scanner(root, left_out, [path.resolve() for path in writable]).scan(str(root))
    for target in targets:
        _write(tree, root, target.absolute())
    return sorted(map(Path, tree.read_only))


@dataclass(frozen=True)
class _Scanner:
    root: Path
    left_out: Collection[str]
    writable: Collection[Path]

    def scan(self, directory: str) -> _Tree:
        """Return the tree of a directory. A virtual environment or a large directory of data is a single link."""
        try:
            entries = [entry for entry in os.scandir(directory) if entry.path not in self.left_out]
        except OSError:  # such as the volume of a container
            return _Tree(linked=[directory])
        if any(entry.name in _OF_ENVIRONMENTS for entry in entries) and self._may_link(Path(directory)):
            return _Tree(linked=[directory])
        tree = _Tree(directories=[directory])
        for entry in entries:
            self._add(tree, entry)
        is_large = len(tree.files) + len(tree.directories) + len(tree.linked) > MAX_ENTRIES
        if is_large and self._may_link(Path(directory)) and not any(map(_is_code, tree.files)):
            return _Tree(linked=[directory], read_only=[directory])
        return tree

    def _add(self, tree: _Tree, entry: os.DirEntry[str]) -> None:
        if entry.name in _OF_TOOLS:
            tree.linked.append(entry.path)
        elif entry.is_symlink():
            tree.linked.append(entry.path)
            if os.path.isdir(entry.path) and not Path(entry.path).resolve().is_relative_to(self.root):
                tree.read_only.append(entry.path)
        elif entry.is_dir():
            tree.add(self.scan(entry.path))
        elif entry.is_file():
            with suppress(FileNotFoundError):  # another program has deleted it
                tree.files[entry.path] = entry.stat().st_size

    def _may_link(self, directory: Path) -> bool:
        is_written = any(path.is_relative_to(directory) or directory.is_relative_to(path) for path in self.writable)
        return directory != self.root and not is_written


def _write(tree: _Tree, root: Path, target: Path) -> None:
    """Create the tree in `target`. The smallest files are copied first, and those beyond MAX_SIZE are linked."""

    def in_target(path: str) -> str:
        return f"{target}{path.removeprefix(str(root))}"

    for path in tree.directories:
        os.makedirs(in_target(path), exist_ok=True)
    for path in tree.linked:
        real = os.path.realpath(path)
        is_inner_link = real != path and Path(real).is_relative_to(root)
        os.symlink(in_target(real) if is_inner_link else real, in_target(path))
    total = 0
    for path in sorted(tree.files, key=tree.files.__getitem__):
        total += tree.files[path]
        if os.access(path, os.R_OK) and (total <= MAX_SIZE or _is_code(path)):
            shutil.copy2(path, in_target(path))  # with its time, so that bytecode stays valid
        else:
            os.symlink(path, in_target(path))


def _is_code(path: str) -> bool:
    """Return True for a module. It is never linked: `Path(__file__).resolve()` would lead back to the project."""
    return path.endswith(".py")
