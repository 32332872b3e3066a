"""This node's own files about the backup of one database, in DATA_PATH."""

import json
import threading
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.json_records import from_json


@dataclass(frozen=True, slots=True)
class Memory:
    """This node's part in the backup.

    - `token`, `last`: its last process that was the owner, and the highest TXID that it has begun to store
    - `refusal`: why it does not take over; `needs_consent`: True if an approval can end that refusal
    - `next_token`, `next_last`: a takeover that may not have reached the manifest
    - `watched`, `silence`: a manifest, and how many seconds this node has seen it unchanged
    """

    token: str = ""
    last: int = 0
    refusal: str = ""
    needs_consent: bool = False
    next_token: str = ""
    next_last: int = 0
    watched: str = ""
    silence: float = 0.0

    def last_of(self, token: str) -> int | None:
        """Return the highest TXID that this owner can have stored; None if it did not run on this disk."""
        owners = [(self.token, self.last), (self.next_token, self.next_last)]
        return max((last for owner, last in owners if owner == token), default=None)


class TakeoverPermit(NamedTuple):
    """Lets this node take over from the owner with this token; only with `is_forced` while that one is running."""

    token: str
    is_forced: bool


class NodeRecord:
    """The files about the backup at `url`. Those about another URL are ignored. `grant` raises OSError."""

    def __init__(self, data_path: Path, database: str, url: str) -> None:
        self._url = url
        self._known_url = data_path / "backup" / database
        self._memory = data_path / "backup-memory" / database
        self._permit = data_path / "backup-permit" / database
        self._lock = threading.RLock()
        self.memory = from_json(Memory, self._read(self._memory))

    @property
    def has_written(self) -> bool:
        """True if the last backup that this node has taken over was at this URL."""
        with suppress(FileNotFoundError):
            return self._known_url.read_text("utf-8") == self._url
        return False

    def prepare_takeover(self, former: str, token: str, last: int) -> None:
        """Call this before the manifest of `former` is replaced. After a crash, this disk then matches either one."""
        former_last = self.memory.last_of(former)
        if former_last is not None:
            self.remember(token=former, last=former_last)
        self.remember(next_token=token, next_last=last)

    def prepare_upload(self, last: int) -> None:
        with self._lock:
            self.remember(last=max(last, self.memory.last))

    def record_takeover(self, token: str, last: int) -> None:
        self.remember(token=token, last=last, refusal="", next_token="", next_last=0)
        with suppress(OSError):  # a full disk must not stop the backup
            _write(self._known_url, self._url)
        self.revoke()

    def remember(self, **changes: Any) -> None:
        with self._lock:
            memory = replace(self.memory, **changes)
            if memory == self.memory:
                return
            self.memory = memory
            with suppress(OSError):  # a full disk must not stop the backup
                _write(self._memory, json.dumps({"url": self._url, **asdict(memory)}))

    def permit(self) -> TakeoverPermit | None:
        values = self._read(self._permit)
        return TakeoverPermit(values["token"], values["is_forced"]) if values else None

    def grant(self, permit: TakeoverPermit) -> None:
        _write(self._permit, json.dumps({"url": self._url, **permit._asdict()}))

    def revoke(self) -> None:
        self._permit.unlink(missing_ok=True)

    def _read(self, path: Path) -> dict[str, Any]:
        with suppress(FileNotFoundError, ValueError):
            values: dict[str, Any] = json.loads(path.read_text("utf-8"))
            return values if values.get("url") == self._url else {}
        return {}


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomically(path, text)
