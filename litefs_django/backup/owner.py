"""The right to write a backup. The lease allows only one primary; the manifest shows if another node has taken over."""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

from litefs_django.backup.bucket import PART_SIZE, WRITE_INTERVAL
from litefs_django.backup.errors import IS_MOUNTED, BackupError, Conflict, UnfinishedUpload
from litefs_django.backup.litestream_format import StoredHeader
from litefs_django.backup.records import HEARTBEAT, BackupManifest, read_manifest, read_takeover_request, write_manifest
from litefs_django.backup.status_file import UNFINISHED_UPLOAD
from litefs_django.backup.store import SNAPSHOTS, BackupStore
from litefs_django.litefs.transaction_files import Page

logger = logging.getLogger("litefs_django.backup")

_CHECK_INTERVAL = 10.0  # seconds between two looks at the manifest during an upload
_REQUEST_LIFETIME = 3 * HEARTBEAT  # seconds; a rival renews its request once in each HEARTBEAT
_NEVER = -math.inf  # as the time of the last manifest, this makes the heartbeat due


class Owner:
    """Writes into a backup in the name of `manifest`. Thread-safe. All methods raise BackupError.

    `rival` is a node of this cluster, or of a copy of it, that is a primary too, and wants to write this backup.

    `manifest` is replaced as a whole, and only with the lock, so any thread may read it. The lock is also held while
    the manifest is stored, so that an older manifest never overwrites a newer one.
    """

    def __init__(self, store: BackupStore, manifest: BackupManifest) -> None:
        self.store = store
        self.manifest = manifest
        self.rival: str | None = None
        self._lock = threading.RLock()
        self._written_at = _NEVER  # time.monotonic(); the manifest's own `written_at` is a Unix time
        self._uploads = 0  # running uploads in parts
        self._is_stopped = False

    def begin(self) -> None:
        """Replace the former owner's manifest."""
        self._write()
        self.check()

    def stop(self) -> None:
        """Abort the running uploads, which raise Conflict."""
        self._is_stopped = True

    def raise_if_stopped(self) -> None:
        if self._is_stopped:
            raise Conflict("This node is no longer the primary.")

    def check(self) -> None:
        """Raise Conflict if another node has taken over. Replace a manifest that is missing or damaged."""
        found = read_manifest(self.store)
        if found is None:
            self.raise_if_stopped()
            if not self.store.files(SNAPSHOTS) and not self.store.files(0, self.manifest.history):
                raise Conflict(f"{self.store.url} does not contain the backup any more. {IS_MOUNTED}")
            with self._lock:
                self._write()
        elif (found.token, found.term) != (self.manifest.token, self.manifest.term):
            raise Conflict(f"{found.node} has taken over {self.store.url}.")

    @property
    def is_heartbeat_due(self) -> bool:
        return time.monotonic() >= self._written_at + HEARTBEAT

    def update(self, **changes: Any) -> None:
        """Write the manifest. If that fails, the next call writes these changes."""
        with self._lock:
            was_due = self.is_heartbeat_due
            self.manifest = replace(self.manifest, **changes)
            try:
                self.check()
                self._write()
            except BaseException:
                self._written_at = _NEVER
                raise
        if was_due:
            request = read_takeover_request(self.store)
            if request and request.against == self.manifest.token and abs(time.time() - request.at) < _REQUEST_LIFETIME:
                self.rival = request.node
            else:
                self.rival = None

    def release(self) -> None:
        """Record that this process writes nothing more."""
        with self._lock:
            self.stop()
            self.check()
            self._write(is_released=True)

    def _write(self, *, is_released: bool = False) -> None:
        if not self.store.is_directory:
            time.sleep(max(0.0, self._written_at + WRITE_INTERVAL - time.monotonic()))
        write_manifest(self.store, replace(self.manifest, written_at=None if is_released else time.time()))
        self._written_at = time.monotonic()

    def write(self, level: int, header: StoredHeader, pages: Callable[[], Iterable[Page]], size: int) -> None:
        """Store a file. `size` is at least its size in bytes."""
        self.raise_if_stopped()
        header = replace(header, epoch=self.manifest.term)
        if size < PART_SIZE:
            self.store.write(level, self.manifest.history, header, pages(), size)
            return
        try:
            self._count_upload(+1)
            self.store.write(level, self.manifest.history, header, self._guarded(pages()), size)
        except UnfinishedUpload:
            logger.warning("%s: %s.", self.store.url, UNFINISHED_UPLOAD)
            with self._lock:
                self.manifest = replace(self.manifest, unfinished_at=time.time())
            raise
        finally:
            with suppress(BackupError):  # the next heartbeat records the end
                self._count_upload(-1)

    def _count_upload(self, change: int) -> None:
        """Record a running upload, so that the next owner can report it if this machine dies."""
        with self._lock:
            self._uploads += change
            if not self.store.is_directory and (change > 0 or not self._uploads):
                self.update(uploading_at=time.time() if self._uploads else None)

    def _guarded(self, pages: Iterable[Page]) -> Iterator[Page]:
        """Yield the pages. Raise Conflict if another node takes over before the last one: uploads can take hours."""
        checked_at = time.monotonic()
        for page in pages:
            self.raise_if_stopped()
            yield page
            if time.monotonic() > checked_at + _CHECK_INTERVAL:
                self._keep_alive()
                checked_at = time.monotonic()
        self._keep_alive()

    def _keep_alive(self) -> None:
        try:
            if self.is_heartbeat_due:
                self.update()
            else:
                self.check()
        except Conflict:
            raise
        except BackupError:
            pass  # a short outage must not end a long upload
