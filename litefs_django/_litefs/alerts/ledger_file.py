"""A copy of the ledger in DATA_PATH, so that a restart of all nodes repeats no message. Alerts work without it."""

from __future__ import annotations

import json
import time
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

from litefs_django._litefs.alerts.ledger import Ledger
from litefs_django._litefs.system.atomic_file import write_atomically
from litefs_django._litefs.system.threads import run_in_thread

_READ_TIMEOUT = 1.0  # seconds


class LedgerFile:
    """Uses the disk only in other threads, because it may hang."""

    def __init__(self, data_path: Path) -> None:
        self._path = data_path / "alerts.json"
        self._saved: object = {}
        self._writing: Future[None] | None = None

    def load(self, now: float) -> Ledger:
        ledger = Ledger()
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            content = json.loads(run_in_thread(self._path.read_bytes).result(_READ_TIMEOUT))
            ledger.merge_json(content, now - max(0.0, time.time() - content["saved_at"]))
        return ledger

    def save(self, ledger: Ledger, now: float) -> None:
        """Begin to write the ledger if it has changed. After an error, the next call retries."""
        state = {key: (entry.revision, entry.pending) for key, entry in ledger.items()}
        if state == self._saved or (self._writing is not None and not self._writing.done()):
            return
        text = json.dumps(ledger.as_json(now) | {"saved_at": time.time()})

        def write() -> None:
            write_atomically(self._path, text)
            self._saved = state

        with suppress(RuntimeError):  # out of threads
            self._writing = run_in_thread(write)
