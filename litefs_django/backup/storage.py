"""The operations that a backup needs from its storage. Paths are relative to the backup of one database."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol


class ListedFile(NamedTuple):
    """A file. `version` changes when it is replaced."""

    path: str
    size: int
    version: str


class Storage(Protocol):
    """All methods raise BackupError, and are thread-safe."""

    def files(self, directory: str, start: str = "", end: str = "~") -> list[ListedFile]:
        """Return the files in a directory and below it whose paths there sort between `start` and `end`."""

    def directories(self, directory: str) -> list[str]:
        """Return the sorted names of the directories in this one."""

    def read(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        """Return the content, or a part of it. Raise MissingFile."""

    def write(self, path: str, content: Iterable[bytes], size: int, time: float | None = None) -> None:
        """Create or replace a file, which appears only when it is complete and durable.

        `size` is at least its size in bytes. `time` is the Unix time that Litestream reads.
        """

    def delete(self, paths: Sequence[str]) -> None:
        """Delete those of the files that exist."""
