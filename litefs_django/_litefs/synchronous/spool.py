"""The spool: a file with the transactions that a replica has confirmed, until LiteFS has applied them.

The first block has a line of JSON with the format's version and the spool's id. Records follow, each with a `_RECORD`,
the database's name and an LTX file. A record's CRC continues that of the previous one, so the spool ends at the first
record that is incomplete, or left over from earlier.

The file is overwritten from its beginning, and never shrinks. Such a write changes no metadata, so it is quick to
sync, and works on a full disk.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import secrets
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.replication.stream import WINDOW
from litefs_django._litefs.system.atomic_file import write_atomically

logger = logging.getLogger(__name__)

NAME = "spool"
VERSION = 1
MAX_SIZE = 2 * WINDOW

_FIRST_RECORD = 4096
_CRC = struct.Struct(">I")
# After the CRC: the TXID and the checksum of the position, the length of the name, and that of the file.
_RECORD = struct.Struct(">Q8sHI")
_HEAD = _CRC.size + _RECORD.size


class Transaction(NamedTuple):
    database: str
    position: Position  # after the transaction
    content: bytes


class Spool:
    """Use it in one thread at a time. All methods block, and may raise OSError.

    `id` names what this disk has confirmed. It is "" until `clear` has created the file. A new file has a new id.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / NAME
        self.id = self._read_id()
        self._descriptor = -1
        self._end = _FIRST_RECORD
        self._crc = 0

    def _read_id(self) -> str:
        try:
            with self.path.open("rb") as file:
                header = json.loads(file.read(_FIRST_RECORD))
            if header["version"] != VERSION:
                raise ValueError(f"it has version {header['version']!r}, litefs_django supports version {VERSION}")
            return str(header["id"])
        except FileNotFoundError:
            return ""
        except (OSError, ValueError, LookupError, TypeError) as error:
            logger.error("Cannot read %s, continuing without it: %s", self.path, error)
            return ""

    def read(self) -> list[Transaction]:
        """Return the transactions in the order of their arrival."""
        return list(_parse(self.path.read_bytes())) if self.id else []

    def clear(self) -> None:
        """Remove all transactions from the disk. Call this before the first `append`."""
        self.close()
        if not self.id or self._read_id() != self.id:
            id = secrets.token_hex(8)
            write_atomically(self.path, json.dumps({"version": VERSION, "id": id}).ljust(_FIRST_RECORD))
            self.id = id
        self._descriptor = os.open(self.path, os.O_WRONLY | os.O_DSYNC | os.O_CLOEXEC)
        self.rewind()
        self._write(bytes(_HEAD))

    def rewind(self) -> None:
        """Let the next transactions replace all that are there. LiteFS must have applied those."""
        self._end = _FIRST_RECORD
        self._crc = 0

    def append(self, transactions: Sequence[Transaction]) -> bool:
        """Return True once they are on the disk, and False if they do not fit."""
        crc = self._crc
        parts = []
        for database, position, content in transactions:
            name = database.encode()
            record = _RECORD.pack(position.txid, bytes.fromhex(position.checksum), len(name), len(content)) + name
            crc = crc32(content, crc32(record, crc))
            parts += [_CRC.pack(crc), record, content]
        data = b"".join(parts)
        if self._end + len(data) > MAX_SIZE:
            return False
        self._write(data)
        self._end += len(data)
        self._crc = crc
        return True

    def _write(self, data: bytes) -> None:
        if os.pwrite(self._descriptor, data, self._end) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _parse(data: bytes) -> Iterator[Transaction]:
    at = _FIRST_RECORD
    previous = 0
    while at + _HEAD <= len(data):
        (crc,) = _CRC.unpack_from(data, at)
        txid, checksum, name_size, content_size = _RECORD.unpack_from(data, at + _CRC.size)
        content_at = at + _HEAD + name_size
        end = content_at + content_size
        if end > len(data) or crc32(data[at + _CRC.size : end], previous) != crc:
            return
        yield Transaction(data[at + _HEAD : content_at].decode(), Position(txid, checksum.hex()), data[content_at:end])
        previous = crc
        at = end
