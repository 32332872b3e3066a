"""This node's own files about the backup of one database, in DATA_PATH."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from litefs_django._litefs.system.atomic_file import write_atomically
from litefs_django._litefs.system.json_records import from_json


@dataclass(frozen=True, slots=True)
class Memory:
    """The `token` and the `last` TXID with which this node has written the backup, or its reason for a `refusal`."""

    token: str = ""
    last: int = 0
    refusal: str = ""


class Permit(NamedTuple):
    """Lets this node take over from the owner with this token; only with `is_forced` while that one is running."""

    token: str
    is_forced: bool


class NodeRecord:
    """The files about the backup at `url`. Those about another URL are ignored. `grant` raises OSError."""

    def __init__(self, data_path: Path, database: str, url: str) -> None:
        self._url = url
        self._known_url = data_path / "backup" / database  # earlier versions know only this file
        self._memory = data_path / "backup-memory" / database
        self._permit = data_path / "backup-permit" / database
        self.memory = from_json(Memory, self._read(self._memory))

    @property
    def has_written(self) -> bool:
        """True if the last backup that this node has taken over was at this URL."""
        with suppress(FileNotFoundError):
            return self._known_url.read_text("utf-8") == self._url
        return False

    def record_takeover(self, token: str, last: int) -> None:
        self.remember(token=token, last=last, refusal="")
        with suppress(OSError):
            _write(self._known_url, self._url)
        self.revoke()

    def remember(self, **changes: Any) -> None:
        if (memory := replace(self.memory, **changes)) != self.memory:
            self.memory = memory
            with suppress(OSError):  # a full disk must not stop the backup
                _write(self._memory, json.dumps({"url": self._url, **asdict(memory)}))

    def permit(self) -> Permit | None:
        values = self._read(self._permit)
        return Permit(values["token"], values["is_forced"]) if values else None

    def grant(self, permit: Permit) -> None:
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
