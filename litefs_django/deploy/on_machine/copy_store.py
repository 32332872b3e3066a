"""The directory of the kept copies: adds, verifies and deletes them (../DESIGN.md, "Kept copies").

server.py imports this module, so it does not use Django.
"""

import fcntl
import hashlib
import shutil
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from litefs_django.deploy import layout
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.common.kept_copy import BEFORE_RESTORE, MANIFEST, CopiedFile, KeptCopy, copy_name
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine.machine_files import read_text
from litefs_django.deploy.this_site import here
from litefs_django.health.disk import formatted_size, wanted_space
from litefs_django.system.atomic_file import sync, write_atomically
from litefs_django.system.system_calls import exchange_files

_MAX_SIZE = 1 / 10  # of the disk, for one copy; a restore needs seven times as much
_BUDGET = 1 / 5  # of the disk; beyond it, only the newest copy of each kind stays
_MAX_COPIES = 7  # of each kind


class CopyStore:
    """The copies on this machine. Change them only within `locked`."""

    def __init__(self) -> None:
        self._path = here.COPIES
        self.incomplete = self._path / ".incomplete"  # the files of the next copy

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other processes out. Remove what earlier ones have left, and afterwards an incomplete copy."""
        self._path.mkdir(mode=0o700, exist_ok=True)
        with (self._path / ".lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            for unfinished in self._path.glob(".*/"):
                shutil.rmtree(unfinished, ignore_errors=True)
            try:
                yield
            finally:
                shutil.rmtree(self.incomplete, ignore_errors=True)

    def read_all(self) -> list[KeptCopy]:
        """Return the complete copies, the newest first."""
        found = (self.find(path.name) for path in self._path.glob("[!.]*"))
        return sorted(filter(None, found), key=lambda copy: copy.second, reverse=True)

    def find(self, name: str) -> KeptCopy | None:
        try:
            copy = KeptCopy.parse((self._path / name / MANIFEST).read_text(errors="replace"))
        except FileNotFoundError, NotADirectoryError:
            return None
        return copy if copy is not None and copy.name == name else None

    def room(self) -> int:
        """Return the size of the largest copy that can be added."""
        expendable = sum(copy.size for copy in self._expendable())
        limit = int(_MAX_SIZE * shutil.disk_usage(self._path).total)
        return max(0, min(limit, self._spare_space() + expendable))

    def make_room(self, size: int) -> None:
        """Delete old copies until one of this size fits. Raise DeployError if it cannot, and delete none then."""
        if size > (room := self.room()):
            raise DeployError(
                f"A copy needs {formatted_size(size)}, but the disk has room for only {formatted_size(room)}. A copy "
                "may use a tenth of the disk, and leaves the space that the node needs."
            )
        for copy in self._expendable():
            if self._spare_space() < size:
                self._delete(copy)

    def add(self, kind: str, second: int, txids: Mapping[str, int]) -> KeptCopy:
        """Make a copy of the files in `incomplete`, which must be checked. It appears in one step."""
        copy = self._seal(kind, second, txids)
        self.incomplete.rename(self._path / copy.name)
        sync(self._path)
        sync(self._path.parent)
        self.prune()
        return copy

    def replace(self, old: KeptCopy, second: int, txids: Mapping[str, int]) -> KeptCopy:
        """Like `add`, but the copy takes the place of `old`. At each moment, one of the two is there."""
        copy = self._seal(old.kind, second, txids)
        if copy.name == old.name:
            exchange_files(self.incomplete, self._path / old.name)
            sync(self._path)
        else:
            self.incomplete.rename(self._path / copy.name)
            sync(self._path)
            self._delete(old)
        return copy

    def _seal(self, kind: str, second: int, txids: Mapping[str, int]) -> KeptCopy:
        """Sync the files in `incomplete`, and write their manifest."""
        files = {}
        for name, txid in txids.items():
            path = self.incomplete / name
            sync(path)
            files[name] = CopiedFile(size=path.stat().st_size, txid=txid, sha256=_digest(path))
        copy = KeptCopy(kind=kind, second=second, files=files)
        write_atomically(self.incomplete / MANIFEST, copy.as_json())
        return copy

    def prune(self) -> None:
        """Delete the oldest copies while there are too many, they exceed the budget, or a restore lacks the space."""
        # The node wants twice the size of its databases. A restore or a migration needs as much again.
        reserve = wanted_space(here.STATE / "litefs")
        budget = _BUDGET * shutil.disk_usage(self._path).total
        for copy in self._expendable():
            copies = self.read_all()
            counts = Counter(other.kind for other in copies)
            size = sum(other.size for other in copies)
            if counts[copy.kind] > _MAX_COPIES or size > budget or self._spare_space() < reserve:
                self._delete(copy)

    def extract(self, copy: KeptCopy, directory: Path) -> None:
        """Copy its databases into the directory. Raise DeployError if one has changed on the disk."""
        for name, file in copy.files.items():
            shutil.copyfile(self._path / copy.name / name, directory / name)
            if _digest(directory / name) != file.sha256:
                raise DeployError(f"The copy {copy.name} is damaged: {name} has the wrong checksum. Choose another.")

    def _spare_space(self) -> int:
        """Return the free bytes beyond those that the node needs; negative if it lacks some."""
        return shutil.disk_usage(self._path).free - wanted_space(here.STATE / "litefs") - layout.SPARE_SPACE

    def _expendable(self) -> list[KeptCopy]:
        """Return the copies that may be deleted, the oldest first. The newest of each kind stays."""
        copies = self.read_all()[::-1]
        newest = {copy.kind: copy.name for copy in copies}
        needed = {*newest.values(), *_needed_by_restore()}
        return [copy for copy in copies if copy.name not in needed]

    def _delete(self, copy: KeptCopy) -> None:
        # The rename comes first, so that no part of a copy is ever listed.
        (self._path / copy.name).rename(self.incomplete)
        shutil.rmtree(self.incomplete)


def _needed_by_restore() -> list[str]:
    """Return the names of the source and the undo of an unfinished restore."""
    intent = Intent.parse(read_text(here.INTENT))
    if intent is None or intent.is_done:
        return []
    return [intent.moment, copy_name(BEFORE_RESTORE, intent.undo_second)]


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
