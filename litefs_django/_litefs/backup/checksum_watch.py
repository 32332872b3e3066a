"""Checks that the database matches the checksum that LiteFS has recorded for each transaction.

A wrong checksum would make all later moments impossible to restore. LiteFS records one if a program without this
backend is killed in its commit, and another one overwrites that commit in the WAL.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from litefs_django._litefs.backup.snapshot import page_checksum
from litefs_django._litefs.databases.page_checksums import PageChecksums, read_transaction
from litefs_django._litefs.databases.transaction_files import LtxFiles

_PAUSE_FACTOR = 100  # the pause after a failed read of the database, as a multiple of its duration


class ChecksumWatch:
    """Follows the transactions in LiteFS's directory `ltx`. One thread calls `prepare`, another one `find_break`."""

    def __init__(self, ltx: Path) -> None:
        self._ltx = ltx
        self._pages: PageChecksums | None = None
        self._next_attempt = 0.0

    def prepare(self) -> None:
        """Read the database if that is necessary. Transactions up to the present one are not checked."""
        if self._pages is not None:
            return
        began = time.monotonic()
        if began < self._next_attempt:
            return
        with suppress(OSError):  # the supervisor reports a damaged database
            if start := read_transaction(self._ltx.parent, LtxFiles(self._ltx).last):
                pages = PageChecksums(self._ltx.parent, start, page_checksum)
                for file in pages.read():
                    pages.apply(file)
                if pages.matches:
                    self._pages = pages
                    return
        self._next_attempt = began + _PAUSE_FACTOR * (time.monotonic() - began)

    def find_break(self, txid: int) -> bool:
        """Apply the transactions up to this one. If its checksum is wrong, return True, and stop until `prepare`."""
        pages = self._pages
        if pages is None:
            return False
        try:
            pages.advance(txid)
        except OSError:
            self._pages = None
            return False
        if not pages.matches:
            self._pages = None
        return not pages.matches
