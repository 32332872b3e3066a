"""Stores the new transactions of one database, once a second. maintenance.py does everything that can take long."""

import logging
import time
from collections import deque
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from litefs_django.backup.batches import Batch, BatchReader
from litefs_django.backup.errors import Conflict
from litefs_django.backup.litestream_format import SECOND
from litefs_django.backup.node_record import NodeRecord
from litefs_django.backup.owner import Owner
from litefs_django.backup.records import End
from litefs_django.backup.snapshot import page_checksum
from litefs_django.litefs.page_checksums import PageChecksums, read_transaction
from litefs_django.litefs.transaction_files import Header, LtxFiles, file_name, read_header
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger("litefs_django.backup")

# Files that are sent at once, so that a slow storage keeps up, and their bytes.
_MAX_UPLOADS = 16
_MAX_MEMORY = 6 << 20
_PAUSE_FACTOR = 100  # the pause after a failed read of the database, as a multiple of its duration


class DatabaseBackup:
    """The backup of one database, as its owner writes it. `ltx` is LiteFS's directory with its transactions.

    - `last`: the last transaction that is stored, with all before it
    - `floor`: the time before which no further transaction is stored
    - `base`: the TXID of the snapshot from which `last` can be restored; 0 if there is none
    - `skipped`: up to this TXID, a missing transaction may have been left out on purpose

    The job's steps change `last` and `skipped`. The maintenance runs in another thread, and changes `base`.

    All methods raise BackupError if the storage fails, and OSError if LiteFS's files cannot be read. They can then be
    called again, except after a Conflict.
    """

    def __init__(
        self, owner: Owner, ltx: Path, record: NodeRecord, *, last: Header, floor: int, base: int, skipped: int
    ) -> None:
        self.owner = owner
        self.ltx = ltx
        self.last = last
        self.base = base
        self.skipped = skipped
        self.checksums = _ChecksumWatch(ltx, owner.store.url)
        self.reader = BatchReader(ltx, last, floor, self.checksums.find_break)
        self.record = record
        self._uploads: deque[Batch] = deque()  # the batches after `last`, in order
        self._has_failed = False  # True if the last attempt to upload had an error

    @property
    def last_txid(self) -> int:
        return self.last.last

    @property
    def needs_snapshot(self) -> bool:
        return not self.base or self.base < self.skipped

    def request_snapshot(self) -> None:
        """Record that the last snapshot no longer leads to `last`. The maintenance then stores a new one."""
        self.base = 0

    def store_new(self, current: int | None = None) -> bool:
        """Store the next transactions. Return False if there may be more.

        `current` is a recent Unix second. This node was the primary when it began. The transactions since
        then are left out. With None, all are stored, and nothing is confirmed.
        """
        is_complete = self._read(current)
        is_idle = not self._uploads
        if not is_idle:
            self.owner.check()
            self._upload()
            if self._uploads:
                is_complete = False
        end = self.owner.manifest.end
        # A busy site does not pay for a second request each second: its next file confirms the last one.
        is_due = self.owner.is_heartbeat_due or end is None or (is_idle and end.last != self.last_txid)
        if is_idle and not self.reader.is_continued(lists_files=is_due):
            url = self.owner.store.url
            raise Conflict(f"LiteFS has deleted or replaced transactions before they were stored in {url}.")
        if is_due and is_complete and current is not None:
            self.owner.update(end=End(self.last_txid, self.last.after, current * SECOND - 1))
        elif self.owner.is_heartbeat_due:
            self.owner.update()
        return is_complete

    def finish(self, until: int) -> None:
        """Store all transactions. No further one was committed until this time."""
        while not self.store_new():
            pass
        self.owner.update(end=End(self.last_txid, self.last.after, until))

    def _read(self, current: int | None) -> bool:
        """Add batches to the uploads. Return True if none is left."""
        while len(self._uploads) < _MAX_UPLOADS and sum(batch.size for batch in self._uploads) < _MAX_MEMORY:
            batch = self.reader.read(current)
            if batch is None:
                return True
            self._uploads.append(batch)
        return False

    def _upload(self) -> None:
        """Send the waiting batches at once, and advance `last` over those that are stored without a gap."""
        self.record.prepare_upload(self._uploads[-1].header.last)
        waiting = [batch for batch in self._uploads if batch.needs_upload]
        if self._has_failed:
            # Later files would leave a gap if this machine were lost.
            waiting = waiting[:1]
        running = [run_in_thread(partial(self._send, batch)) for batch in waiting]
        outcomes = [future.exception() for future in running]
        errors = [error for error in outcomes if error is not None]
        self._has_failed = bool(errors)
        while self._uploads and not self._uploads[0].needs_upload:
            batch = self._uploads.popleft()
            if batch.pages is None:
                self.skipped = batch.header.last
            self.last = batch.header
        if errors:
            raise next((error for error in errors if isinstance(error, Conflict)), errors[0])

    def _send(self, batch: Batch) -> None:
        assert batch.pages is not None
        self.owner.write(0, batch.header, batch.pages, batch.size)
        batch.needs_upload = False

    def store_again(self, first: int, last: int, floor: int) -> bool:
        """Replace the files with these transactions, which are not older than `floor`. Return False if it cannot."""
        if first <= self.skipped:
            return False
        try:
            header = read_header(self.ltx / file_name(first))
            # LiteFS may have deleted the transaction before. The reader needs only its TXID and its checksum.
            previous = replace(header, last=first - 1, after=header.before)
            reader = BatchReader(self.ltx, previous, floor)
            while batch := reader.read(None, until=last):
                if batch.pages is None:
                    return False
                self.owner.write(0, batch.header, batch.pages, batch.size)
        except FileNotFoundError:
            return False
        return reader.last_txid == last


class _ChecksumWatch:
    """Checks that the database matches the checksum that LiteFS has recorded for each transaction in `ltx`.

    A wrong checksum would make all later moments impossible to restore. LiteFS records one if a program without this
    backend is killed in its commit, and another one overwrites that commit in the WAL.

    One thread calls `prepare`, another one `find_break`.
    """

    def __init__(self, ltx: Path, url: str) -> None:
        self._url = url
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
            message = "%s: transaction %x does not match LiteFS's checksum, storing a snapshot instead"
            logger.warning(message, self._url, txid)
        return not pages.matches
