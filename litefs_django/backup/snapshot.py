"""A copy of the whole database at a known transaction, for the backup.

LiteFS's GET /export returns a consistent copy, but not its position, and does not report an error in the middle. The
checksum shows both: it must be that of the database after a transaction.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPResponse
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any
from urllib.parse import quote, urlsplit

import lz4.frame
from fastcrc import crc64

from litefs_django.conf.directories import free_space, is_full
from litefs_django.litefs.page_checksums import EMPTY, lock_page
from litefs_django.litefs.transaction_files import Header, LtxFiles, Page, read_header
from litefs_django.system.errors import LiteFSApiError

_TIMEOUT = 60.0  # seconds without any data

Snapshot = tuple[Header, Callable[[], Iterator[Page]]]  # the function can be called again
TakeSnapshot = Callable[[], AbstractContextManager[Snapshot]]


@contextmanager
def take_snapshot(litefs_url: str, database: str, ltx: Path, directory: Path) -> Iterator[Snapshot]:
    """Yield the header and the pages of a snapshot. Meanwhile, `directory` contains a compressed copy.

    `ltx` is the directory with the database's transactions. Raise LiteFSApiError or OSError.
    """
    before = LtxFiles(ltx).last
    last = _transactions(ltx, before)[0]
    if not last.size:  # LiteFS cannot export a deleted database
        yield replace(last, first=1, before=0), lambda: iter(())
        return
    connection = HTTPConnection(urlsplit(litefs_url).netloc, timeout=_TIMEOUT)
    with closing(connection), TemporaryFile(dir=directory) as file:
        try:
            connection.request("GET", f"/export?name={quote(database)}")
            response = connection.getresponse()
            if response.status != 200:
                raise LiteFSApiError(f"GET /export of {database}: {response.read(500).decode(errors='replace')}")
            # LiteFS has now chosen the transaction. It may delete the file soon.
            candidates = _transactions(ltx, before)
            _check_space(directory, candidates[0])
            with lz4.frame.open(file, "wb") as copy:
                size, checksum = _copy_pages(response, candidates[0].page_size, copy)
        except HTTPException as error:
            raise LiteFSApiError(f"GET /export of {database}: {error}") from error
        header = next((header for header in candidates if (header.size, header.after) == (size, checksum)), None)
        if header is None:
            raise LiteFSApiError(f"LiteFS exported a copy of {database} that is not the state after any transaction")
        yield replace(header, first=1, before=0), partial(_pages, file, header.page_size, size)


def _transactions(ltx: Path, txid: int) -> Sequence[Header]:
    """Return the headers of LiteFS's last transactions, from this TXID on."""
    files = LtxFiles(ltx)
    headers = [read_header(file) for file in (*files.above(txid), *filter(None, [files.ending(txid)]))]
    if not headers:
        raise LiteFSApiError(f"{ltx} contains no transactions")
    return headers


def _check_space(directory: Path, newest: Header) -> None:
    """Raise LiteFSApiError if the copy could fill the disk, which would stop LiteFS."""
    size = newest.size * newest.page_size
    free = free_space(directory)
    if free is not None and is_full(free - size):
        raise LiteFSApiError(f"a snapshot needs {size / 1e6:,.0f} MB in {directory}, and {free / 1e6:,.0f} MB are free")


def _copy_pages(response: HTTPResponse, page_size: int, copy: Any) -> tuple[int, int]:
    """Write LiteFS's copy. Return its size in pages, and LiteFS's checksum of it."""
    number = 0
    checksum = EMPTY
    while page := response.read(page_size):
        if len(page) < page_size:
            break
        number += 1
        copy.write(page)
        if number != lock_page(page_size):
            checksum ^= page_checksum(number, page)
    return number, checksum


def page_checksum(number: int, page: bytes) -> int:
    """Return LiteFS's checksum of a page. That of a database is the XOR of EMPTY and all pages."""
    return int(crc64.go_iso(page, crc64.go_iso(number.to_bytes(4)))) & ~EMPTY


def _pages(file: IO[bytes], page_size: int, size: int) -> Iterator[Page]:
    file.seek(0)
    with lz4.frame.open(file, "rb") as copy:
        for number in range(1, size + 1):
            page = copy.read(page_size)
            if number != lock_page(page_size):
                yield number, page
