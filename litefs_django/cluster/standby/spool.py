"""The spool: a file with the transactions that a replica has confirmed, until LiteFS has applied them.

The first 4096 bytes have a line of JSON with the format's version and the spool's id. Sectors follow. Each begins with
a *stamp*, which describes the write that it belongs to. The rest of a write's sectors are records, each with a
`_RECORD`, the database's name and an LTX file.

The file has its full size from the start, and each *round* overwrites it from its first sector. Such a write changes no
metadata, so it is quick to sync, and works on a full disk.

A disk writes a sector completely or not at all. So a write that is cut off leaves valid stamps of an earlier round.
Everything else is damage (DESIGN.md, "A damaged spool").
"""

import errno
import json
import logging
import math
import os
import secrets
import struct
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from litefs_django.cluster.replication.stream import WINDOW
from litefs_django.litefs.positions import Position
from litefs_django.system.atomic_file import AtomicFile

logger = logging.getLogger(__name__)

NAME = "spool"
VERSION = 2
MAX_SIZE = 2 * WINDOW

_HEADER_SIZE = 4096
_SECTOR_SIZE = 512
_SECTORS = (MAX_SIZE - _HEADER_SIZE) // _SECTOR_SIZE
_CRC = struct.Struct(">I")
# A stamp has the fields of `_Write`, after their CRC.
_WRITE = struct.Struct(">QIHII")
_STAMP_SIZE = _CRC.size + _WRITE.size
_CAPACITY = _SECTOR_SIZE - _STAMP_SIZE
# The TXID and the checksum of the position, the length of the name, and that of the file.
_RECORD = struct.Struct(">Q8sHI")


class Transaction(NamedTuple):
    database: str
    position: Position  # after the transaction
    content: bytes


class _Write(NamedTuple):
    """The content of a stamp: one write to the spool."""

    round: int  # 0 in a sector that has never been used
    source: int  # the CRC of the grant that the node has followed; 0 if that is unknown
    first: int  # the index of its first sector
    size: int  # of its records
    crc: int  # of its records

    @property
    def indexes(self) -> range:
        """The indexes of the write's sectors; at least one."""
        return range(self.first, self.first + max(1, math.ceil(self.size / _CAPACITY)))

    def as_sectors(self, records: bytes) -> bytes:
        fields = _WRITE.pack(*self)
        stamp = _CRC.pack(crc32(fields)) + fields
        padded = records.ljust(len(self.indexes) * _CAPACITY, b"\0")
        parts = [padded[at : at + _CAPACITY] for at in range(0, len(padded), _CAPACITY)]
        # The empty part puts a stamp before the first sector, too.
        return stamp.join([b"", *parts])


_UNUSED = _Write(round=0, source=0, first=0, size=0, crc=0)


class Spool:
    """The spool in `directory`. All methods block, and may raise OSError. One thread writes, and others may read.

    `id` names what this disk has confirmed. It is "" until `clear` has created the file. A new file has a new id.
    `is_damaged` is True from when `read` finds damage until `clear` replaces the file.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / NAME
        self.id, self._version = self._read_header()
        self.is_damaged = False
        self._descriptor = -1  # for writes; `clear` opens it
        # The next write's stamp. `read` takes both from the file, so that a new round gets a higher number than all.
        self._round = 0
        self._source = 0
        self._end = 0  # the index of the next sector
        # A read beside a write could see half of a sector.
        self._lock = threading.RLock()

    def _read_header(self) -> tuple[str, int]:
        """Return the id and the version."""
        try:
            with self.path.open("rb") as file:
                header = json.loads(file.read(_HEADER_SIZE))
            if header["version"] not in (1, VERSION):
                raise ValueError(f"it has version {header['version']!r}, litefs_django supports version {VERSION}")
            if header != _header(header["id"], header["version"]):
                raise ValueError("its header is damaged")
            return str(header["id"]), header["version"]
        except FileNotFoundError:
            return "", VERSION
        except (OSError, ValueError, LookupError, TypeError) as error:
            logger.error("Cannot read %s, continuing without it: %s", self.path, error)
            return "", VERSION

    def read(self) -> list[Transaction]:
        """Return the transactions in the order of their arrival, up to the first damage."""
        with self._lock:
            if not self.id:
                return []
            data = self.path.read_bytes()
            if self._version == 1:
                return list(_parse_version_1(data))
            writes = _parse_stamps(data)
            last = max((write for write in set(writes) if write), default=_UNUSED)
            self._round = max(self._round, last.round)
            self._source = last.source
            records, damaged = _read_round(data, writes, last)
            if damaged is not None and not self.is_damaged:
                self.is_damaged = True
                logger.warning("%s is damaged after byte %d. Check the disk.", self.path, _offset(damaged))
            return list(_parse_records(records))

    def is_outdated(self, followed: str) -> bool:
        """Return True if the spool is intact, and from another grant than `followed`. Call `read` first."""
        is_known = bool(followed) and self._source != 0
        return is_known and not self.is_damaged and self._source != crc32(followed.encode())

    def clear(self, followed: str) -> None:
        """Remove all transactions from the disk. Call this before the first `append`.

        `followed` names the grant from which the next ones come; "" if that is unknown.
        """
        with self._lock:
            self.close()
            if not self._is_intact():
                self._create(secrets.token_hex(8))
            elif self._version != VERSION:
                # With the same id, a standby remains in the record.
                self._create(self.id)
            self._descriptor = os.open(self.path, os.O_WRONLY | os.O_DSYNC | os.O_CLOEXEC)
            self._source = crc32(followed.encode())
            self.rewind()
            self._write(b"")

    def _is_intact(self) -> bool:
        if not self.id or self._read_header() != (self.id, self._version):
            return False
        try:
            # `read` checks for damage, and finds the number of the last round.
            self.read()
        except OSError:
            return False
        return not self.is_damaged

    def _create(self, id: str) -> None:
        header = json.dumps(_header(id, VERSION)).ljust(_HEADER_SIZE).encode()
        unused = [_UNUSED.as_sectors(b"")] * _SECTORS
        with AtomicFile(self.path) as part:
            with part.path.open("wb", buffering=_HEADER_SIZE) as file:
                # One large write would get large pages in Linux's cache, which make each later sync slower.
                file.writelines([header, *unused])
            part.put(self.path)
        self.id = id
        self._version = VERSION
        self.is_damaged = False

    def rewind(self) -> None:
        """Let the next transactions replace all that are there. LiteFS must have applied those."""
        with self._lock:
            self._round += 1
            self._end = 0

    def append(self, transactions: Sequence[Transaction]) -> bool:
        """Return True once they are on the disk, and False if they do not fit."""
        parts = []
        for database, position, content in transactions:
            name = database.encode()
            record = _RECORD.pack(position.txid, bytes.fromhex(position.checksum), len(name), len(content))
            parts += [record, name, content]
        records = b"".join(parts)
        with self._lock:
            if len(records) > (_SECTORS - self._end) * _CAPACITY:
                return False
            self._write(records)
        return True

    def _write(self, records: bytes) -> None:
        write = _Write(self._round, self._source, self._end, len(records), crc32(records))
        data = write.as_sectors(records)
        # A write that fails may leave sectors of this round behind. Then nothing fits until the next one.
        self._end = _SECTORS
        if os.pwrite(self._descriptor, data, _offset(write.first)) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._end = write.indexes.stop

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _header(id: str, version: int) -> dict[str, object]:
    if version == 1:
        return {"version": version, "id": id}
    # With a field of its own, a damaged version number cannot make this file pass for version 1.
    return {"version": version, "id": id, "sectors": _SECTORS}


def _offset(index: int) -> int:
    return _HEADER_SIZE + index * _SECTOR_SIZE


def _parse_stamps(data: bytes) -> list[_Write | None]:
    """Return the write of each sector; None if its stamp is damaged or missing."""
    stamps = [data[at : at + _STAMP_SIZE] for at in range(_HEADER_SIZE, MAX_SIZE, _SECTOR_SIZE)]
    valid = {}
    for stamp in set(stamps):
        fields = stamp[_CRC.size :]
        if len(fields) == _WRITE.size and stamp.startswith(_CRC.pack(crc32(fields))):
            valid[stamp] = _Write(*_WRITE.unpack(fields))
    return [valid.get(stamp) for stamp in stamps]


def _read_round(data: bytes, writes: Sequence[_Write | None], last: _Write) -> tuple[bytes, int | None]:
    """Return the records in the round of the `last` write, and the sector at which a damaged write begins, if any."""
    records = bytearray()
    index = 0
    while index < _SECTORS:
        write = writes[index]
        if write is None:
            return bytes(records), index
        is_cut_off = any(writes[sector] not in (write, None) for sector in write.indexes)
        if write == _UNUSED or write.round != last.round or is_cut_off:
            # A write begins only after the previous one is synced. So a later one shows that the disk has lost this.
            return bytes(records), index if last.first > index else None
        parts = [data[_offset(sector) + _STAMP_SIZE : _offset(sector + 1)] for sector in write.indexes]
        content = b"".join(parts)[: write.size]
        if write.first != index or crc32(content) != write.crc:
            return bytes(records), index
        records += content
        index = write.indexes.stop
    return bytes(records), None


def _parse_record(data: bytes, at: int) -> tuple[Transaction, int] | None:
    """Return the transaction and the end of its record; None if that is incomplete."""
    name_at = at + _RECORD.size
    if name_at > len(data):
        return None
    txid, checksum, name_size, content_size = _RECORD.unpack_from(data, at)
    content_at = name_at + name_size
    end = content_at + content_size
    if end > len(data):
        return None
    # Version 1 checks the CRC only afterwards, so the name may be anything.
    name = data[name_at:content_at].decode(errors="replace")
    return Transaction(name, Position(txid, checksum.hex()), data[content_at:end]), end


def _parse_records(data: bytes) -> Iterator[Transaction]:
    at = 0
    while found := _parse_record(data, at):
        transaction, at = found
        yield transaction


def _parse_version_1(data: bytes) -> Iterator[Transaction]:
    """Yield the transactions of version 1, up to the first wrong CRC. Each CRC continues the previous one."""
    at = _HEADER_SIZE
    crc = 0
    while found := _parse_record(data, at + _CRC.size):
        transaction, end = found
        crc = crc32(data[at + _CRC.size : end], crc)
        if _CRC.unpack_from(data, at) != (crc,):
            return
        yield transaction
        at = end
