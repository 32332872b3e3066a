"""LiteFS's transaction files of one database, without LiteFS, so that a test makes thousands of them in a second."""

import random
import shutil
import struct
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from litefs_django.backup.restore import restore
from litefs_django.backup.snapshot import Snapshot, page_checksum
from litefs_django.backup.store import BackupStore
from litefs_django.litefs.page_checksums import EMPTY
from litefs_django.litefs.transaction_files import Header

PAGE_SIZE = 512

_HEADER = struct.Struct(">4sIIIQQqQ")


class Transactions:
    """The transactions of one node. `pages` is the database, `headers` has one entry for each transaction."""

    def __init__(self, directory: Path, page_size: int = PAGE_SIZE) -> None:
        self.directory = directory
        self.page_size = page_size
        self.pages: dict[int, bytes] = {}
        self.headers: list[Header] = []
        self.states: list[bytes] = []  # the database after each transaction
        directory.mkdir(parents=True)

    @property
    def last(self) -> int:
        return len(self.headers)

    def commit(self, changes: Mapping[int, bytes], size: int | None = None, at: float | None = None) -> None:
        """Write one transaction, at this Unix time. The database then has `size` pages."""
        before = self.headers[-1] if self.headers else Header(self.page_size, 0, 0, 0, 0, 0, EMPTY)
        size = max([before.size, *changes]) if size is None else size
        self.pages = {number: page for number, page in (self.pages | dict(changes)).items() if number <= size}
        checksum = EMPTY
        for number, page in self.pages.items():
            checksum ^= page_checksum(number, page)
        txid, moment = self.last + 1, round((at or time.time()) * 1000)
        content = _HEADER.pack(b"LTX1", 0, self.page_size, size, txid, txid, moment, before.after).ljust(100, b"\0")
        content += b"".join(number.to_bytes(4) + page for number, page in sorted(changes.items()) if number <= size)
        content += bytes(4) + checksum.to_bytes(8) + bytes(8)
        self.path(txid).write_bytes(content)
        self.headers.append(Header(self.page_size, size, txid, txid, moment, before.after, checksum))
        self.states.append(b"".join(self.pages[number] for number in range(1, size + 1)))

    def change(self, choose: random.Random) -> None:
        """Write a transaction, which can also make the database smaller."""
        size = len(self.pages)
        wanted = min(12, max(2, size + choose.choice([0, 0, 1, 3, -2])))
        changed = {1, *range(size + 1, wanted + 1), *choose.sample(range(1, wanted + 1), choose.randint(1, 2))}
        self.commit({number: choose.randbytes(self.page_size) for number in changed}, wanted)

    def path(self, txid: int) -> Path:
        return self.directory / f"{txid:016x}-{txid:016x}.ltx"

    def copy(self, directory: Path, until: int) -> Transactions:
        """Return another node that has the transactions until this one."""
        other = Transactions(directory, self.page_size)
        for header in self.headers[:until]:
            if self.path(header.last).exists():
                shutil.copy(self.path(header.last), other.path(header.last))
        other.headers, other.states = self.headers[:until], self.states[:until]
        other.pages = split(other.states[-1], self.page_size) if other.states else {}
        return other

    def delete(self, until: int) -> None:
        """Delete old files, as LiteFS does after RETENTION."""
        for header in self.headers[:until]:
            self.path(header.last).unlink(missing_ok=True)

    @contextmanager
    def snapshot(self) -> Iterator[Snapshot]:
        last = self.headers[-1]
        header = Header(self.page_size, last.size, 1, last.last, last.time, 0, last.after)
        yield header, partial(iter, sorted(self.pages.items()))


def split(content: bytes, page_size: int) -> dict[int, bytes]:
    """Return the pages of a database by number."""
    return {at // page_size + 1: content[at : at + page_size] for at in range(0, len(content), page_size)}


def restored(store: BackupStore, target: Path, at: float | None = None, history: str | None = None) -> bytes:
    """Return the database at this time, as `litefs_restore` writes it."""
    target.touch()
    restore(store, target, at, history)
    return target.read_bytes()


def in_rollback_mode(state: bytes) -> bytes:
    """Return a database as `litefs_restore` writes it: not in WAL mode."""
    return state[:18] + b"\1\1" + state[20:] if state else state
