"""Unreplicated transactions: this node has them from an earlier primary or as one, and the cluster does not.

LiteFS deletes them when the node follows the new primary (LiteFS v0.5.14, http/server.go, streamDB; store.go,
processLTXStreamFrame). So their LTX files are linked into DATA_PATH/unreplicated first, and the database is copied
there. DESIGN.md has an example.

`save` keeps every transaction after `last_shared_txids`. `delete_replicated` deletes those that the cluster has after
all, and the copies of the database that contain no other unreplicated transactions.

Transactions that were surely never acknowledged are no loss. They are saved under another name, get no copy of the
database, and are not reported. `set_aside` moves their files into a directory that nothing reads:

    unreplicated/db.sqlite3/000000000000000d-000000000000000d.18f2c41a9be0c7d1.ltx
    unreplicated/db.sqlite3/000000000000000d-000000000000000d.18f2c41a9be0c7d1.sqlite3
    unreplicated/db.sqlite3/unacknowledged/0000000000000041-0000000000000041.18f2c5d07a31e6b8.unacknowledged.ltx
"""

import errno
import os
import re
import shutil
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from litefs_django.cluster.raft.rules.state import StartPositions
from litefs_django.conf.directories import free_space
from litefs_django.litefs.positions import Position, Positions
from litefs_django.litefs.transaction_files import LtxFiles, checksum, checksum_before, ltx_files, txids
from litefs_django.litefs.wal import leave_wal_mode
from litefs_django.system.atomic_file import AtomicFile, sync
from litefs_django.system.paths import exists

DIRECTORY = "unreplicated"
UNACKNOWLEDGED = "unacknowledged"
# LiteFS's name and the modification time, because two histories may have the same TXIDs.
_SAVED_NAME = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}\.[0-9a-f]+(\.unacknowledged)?\.ltx")
_UNACKNOWLEDGED_SUFFIX = f".{UNACKNOWLEDGED}.ltx"

# Suffix of a copy of the database. The rest of its name is that of the last transaction that it contains.
_COPY = ".sqlite3"
# Bytes to copy between two checks for a cancellation.
_CHUNK = 64 << 20

# Errors of link(2) on file systems without hard links, and across file systems.
_NO_LINKS = {errno.EXDEV, errno.EPERM, errno.EOPNOTSUPP, errno.EMLINK}


@dataclass(frozen=True, slots=True)
class UnreplicatedTransactions:
    """Consecutive transactions that this node saved when it lost the lease.

    `first` and `last` are TXIDs, `first_at` and `last_at` the Unix times of their commits. `copy` is a SQLite file with
    the database after the last one, None if it could not be written.
    """

    database: str
    count: int
    first: int
    last: int
    first_at: float
    last_at: float
    copy: str | None

    def __str__(self) -> str:
        number = "1 transaction" if self.count == 1 else f"{self.count} transactions"
        began = _format_time(self.first_at)
        ended = _format_time(self.last_at)
        return f"{number} of {self.database} (TXID {self.first:x} to {self.last:x}, {began} to {ended} UTC)"


def _format_time(unix_time: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(unix_time))


def last_shared_txids(
    files: Mapping[str, LtxFiles], own_start: Positions | None, later_starts: Sequence[Positions]
) -> dict[str, int]:
    """Return for each database the last TXID that this node surely shares with all later primaries.

    Later transactions may be unreplicated. Databases that cannot have any are left out.

    `own_start` are the positions at which this node last became the primary; None if it was a replica since.
    `later_starts` are the positions at which other nodes became the primary after that, oldest first.
    """
    found: dict[str, int] = {}
    for database, ltx in files.items():
        if not ltx.last:
            continue
        lowest = None
        if own_start is not None:
            lowest = own_start[database].txid if database in own_start else 0
        starts = [start[database] for start in later_starts if database in start]
        shared = _last_shared_txid(ltx, starts, lowest)
        last_shared_txid = lowest if shared is None else shared
        if last_shared_txid is not None:
            found[database] = last_shared_txid
    return found


def _last_shared_txid(ltx: LtxFiles, starts: Sequence[Position], lowest: int | None) -> int | None:
    """Return the lowest TXID at which a later primary took over this node's history; None if all were ahead.

    A start with another checksum, or whose LTX file is gone, counts as `lowest`.
    """
    shared = []
    for start in starts:
        file = ltx.ending(start.txid)
        if file is not None and checksum(file) == start.checksum:
            shared.append(start.txid)
        elif lowest is not None and (file is not None or start.txid < ltx.last):
            shared.append(lowest)
    return min(shared, default=None)


def has_kept_acknowledged(starts: Sequence[StartPositions]) -> bool:
    """Return True if the last of these consecutive grants surely began with each write that the others acknowledged."""
    if not starts:
        return False
    return all(before.is_synchronous and after.has_all_acknowledged for before, after in pairwise(starts))


def save(
    data_path: Path,
    files: Mapping[str, LtxFiles],
    last_shared_txids: Mapping[str, int],
    *,
    are_unacknowledged: bool = False,
) -> list[Path]:
    """Link the LTX files above these TXIDs. Return the last link for each database once all are on the disk.

    `are_unacknowledged` is True if the cluster surely has each acknowledged one among them. Raise OSError.
    """
    suffix = _UNACKNOWLEDGED_SUFFIX if are_unacknowledged else ".ltx"
    saved = []
    for database, last_shared_txid in last_shared_txids.items():
        directory = data_path / DIRECTORY / database
        above = list(files[database].above(last_shared_txid))
        if not above:
            continue
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        links = [directory / f"{ltx.stem}.{ltx.stat().st_mtime_ns:x}{suffix}" for ltx in above]
        for ltx, link in zip(above, links, strict=True):
            _link(ltx, link)
        for changed in (directory, directory.parent, data_path):
            sync(changed)
        # `above` begins with the newest file.
        saved.append(links[0])
    return saved


def _link(ltx: Path, saved: Path) -> None:
    try:
        os.link(ltx, saved)
    except FileExistsError:
        pass
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        # Write atomically, or the next attempt would mistake an incomplete file for a saved one.
        with AtomicFile(saved) as part:
            shutil.copy2(ltx, part.path)
            part.put(saved)


def copy_database(data_path: Path, last: Path, is_canceled: Callable[[], bool]) -> None:
    """Copy the database, as it is after the saved transaction `last`, to a SQLite file beside it. Raise OSError.

    Call this only while LiteFS waits for the new primary: then the database file has all data, and does not change.
    """
    target = last.with_suffix(_COPY)
    if exists(target):
        return
    with (data_path / "dbs" / last.parent.name / "database").open("rb") as database:
        size = os.fstat(database.fileno()).st_size
        free = free_space(data_path)
        # LiteFS needs as much again for the new primary's database.
        if free is not None and free < 2 * size:
            raise OSError(errno.ENOSPC, f"{2 * size / 1e6:,.1f} MB needed, {free / 1e6:,.1f} MB free")
        with AtomicFile(target) as part, part.path.open("r+b", buffering=0) as copy:
            while os.sendfile(copy.fileno(), database.fileno(), None, _CHUNK):
                if is_canceled():
                    return
            leave_wal_mode(part.path)
            part.put(target)


def delete_replicated(data_path: Path, databases: Collection[str]) -> None:
    """Delete the saved transactions that the cluster has after all. Raise OSError.

    Call this only for databases that are copies of the primary's. A saved transaction is in the cluster if the database
    has the same checksum after that TXID: in the LTX file that ends there, or, if LiteFS has removed that file, in the
    one that follows it.
    """
    for database in databases:
        saved = sorted(_saved_files(data_path, database), reverse=True)
        if not saved:
            continue
        ltx = ltx_files(data_path, database)
        replicated: dict[int, str | None] = {}  # checksums by TXID, from the saved files that follow
        for file in saved:
            first, last = txids(file.name)
            in_cluster = (
                _read(checksum, ltx.ending(last))
                or _read(checksum_before, ltx.beginning(last + 1))
                or replicated.get(last, "")
            )
            if _read(checksum, file) == in_cluster:
                replicated[first - 1] = _read(checksum_before, file)
                _delete(file)


def is_unacknowledged(saved: Path) -> bool:
    return saved.name.endswith(_UNACKNOWLEDGED_SUFFIX)


def set_aside(data_path: Path, databases: Collection[str]) -> list[UnreplicatedTransactions]:
    """Move the unacknowledged transactions away, and return them. Call this after `delete_replicated`. Raise OSError.

    The move needs no sync: a file that a power cut moves back is only compared again.
    """
    files = [file for name in databases for file in _saved_files(data_path, name) if is_unacknowledged(file)]
    found = [_summary(history) for history in _histories(files)]
    for file in files:
        directory = file.parent / UNACKNOWLEDGED
        directory.mkdir(mode=0o700, exist_ok=True)
        file.rename(directory / file.name)
        # A rename does nothing if both names are links to one file, as after a second `save`.
        file.unlink(missing_ok=True)
    return found


def _read(part: Callable[[Path], str], file: Path | None) -> str | None:
    """Return this part of the file; None if the file is missing or incomplete."""
    if file is None:
        return None
    try:
        return part(file)
    except OSError:
        return None


def saved_databases(data_path: Path) -> set[str]:
    return {file.parent.name for file in _saved_files(data_path)}


def find(data_path: Path) -> list[UnreplicatedTransactions]:
    """Return the saved transactions that may have been acknowledged; none if this user may not read the directory."""
    try:
        return [_summary(files) for files in _histories(_reported_files(data_path))]
    except OSError:
        return []


def dismiss(data_path: Path) -> list[UnreplicatedTransactions]:
    """Delete the transactions that `find` returns and the copies, and return what was deleted. Raise OSError."""
    histories = _histories(_reported_files(data_path))
    found = [_summary(files) for files in histories]
    for files in histories:
        for file in files:
            _delete(file)
    return found


def _delete(saved: Path) -> None:
    """Delete a saved transaction, and the copy of the database after it, even an incomplete one."""
    copy = saved.with_suffix(_COPY)
    # Few transactions have a copy. Listing the directory for each one would take quadratic time.
    if exists(copy) or exists(AtomicFile(copy).path):
        for file in saved.parent.glob(f"*{copy.name}*"):  # also SQLite's -wal, -shm and -journal
            file.unlink(missing_ok=True)
    saved.unlink(missing_ok=True)


def _histories(files: Iterable[Path]) -> list[list[Path]]:
    """Return these saved files, grouped into consecutive transactions."""
    histories: list[list[Path]] = []
    # Commits within one tick of the file system's clock have equal times. Their names begin with the TXID.
    for file in sorted(files, key=lambda file: (file.parent, file.stat().st_mtime_ns, file.name)):
        before = histories[-1][-1] if histories else None
        if before and before.parent == file.parent and _read(checksum, before) == _read(checksum_before, file):
            histories[-1].append(file)
        else:
            histories.append([file])
    return histories


def _summary(files: list[Path]) -> UnreplicatedTransactions:
    """Return a description of consecutive transactions."""
    ranges = [txids(file.name) for file in files]
    copy = files[-1].with_suffix(_COPY)
    return UnreplicatedTransactions(
        database=copy.parent.name,
        count=sum(last - first + 1 for first, last in ranges),
        first=ranges[0][0],
        last=ranges[-1][1],
        first_at=files[0].stat().st_mtime,
        last_at=files[-1].stat().st_mtime,
        copy=str(copy) if exists(copy) else None,
    )


def _reported_files(data_path: Path) -> Iterator[Path]:
    return (file for file in _saved_files(data_path) if not is_unacknowledged(file))


def _saved_files(data_path: Path, database: str | None = None) -> Iterator[Path]:
    """Yield the saved files of one database, or of all."""
    root = data_path / DIRECTORY
    directories = root.glob("*/") if database is None else [root / database]
    for directory in directories:
        for file in directory.glob("*.ltx"):
            if _SAVED_NAME.fullmatch(file.name):
                yield file
