"""The small JSON files in a backup: the owner's manifest, the start of each history, and a refused node's request."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from litefs_django.backup.errors import BackupError, DamagedBackup
from litefs_django.backup.old_formats import complete_manifest
from litefs_django.backup.store import BackupStore
from litefs_django.system.json_records import from_json

HEARTBEAT = 30.0  # seconds after which the owner writes its manifest again
SILENCE = 45.0  # seconds without a new manifest after which the owner counts as gone

_MANIFEST = "litefs_django.json"
_TAKEOVER_REQUEST = "litefs_django.claim.json"
_HISTORIES = "histories"
_VERSION = 2  # of the manifest


class End(NamedTuple):
    """The transaction `last`, with this checksum, was still the newest one at the time `until`."""

    last: int
    checksum: int
    until: int


class Takeover(NamedTuple):
    """At the Unix time `at`, the owner with this epoch has continued a history after the TXID `after`."""

    epoch: int
    after: int
    at: int


class HistoryStart(NamedTuple):
    """The site has run on a history from the time `since`. It contains the previous one up to the TXID `shared`.

    `end` and `takeovers` are those of the previous history.
    """

    since: int
    shared: int = 0
    end: End | None = None
    takeovers: tuple[Takeover, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupManifest:
    """The node that writes the backup.

    - `token`: differs for each process
    - `proved_at`, `proved`: Unix time and last TXID of the last test restore
    - `term`: its epoch, which grows with each takeover; this name is stored
    - `history`, `start`, `end`, `takeovers`: the history that it writes; only the takeovers of the last minutes
    - `cluster_token`: the same for all primaries of a cluster, until all its nodes have stopped
    - `place`: identifies its DATA_PATH until the machine restarts
    - `site`: the databases in its settings, which tell two sites with one URL apart
    - `written_at`: Unix time; None once the process has ended, when nobody needs to wait for it
    - `uploading_at`, `unfinished_at`: Unix times of a running upload in parts, and of the last one that was cut off
    """

    node: str
    cluster: str | None
    token: str
    proved_at: float | None = None
    proved: int | None = None
    term: int = 0
    history: int = 0
    start: HistoryStart | None = None
    end: End | None = None
    takeovers: tuple[Takeover, ...] = ()
    cluster_token: str = ""
    place: str = ""
    site: Sequence[str] = ()
    written_at: float | None = None
    uploading_at: float | None = None
    unfinished_at: float | None = None


@dataclass(frozen=True, slots=True)
class TakeoverRequest:
    """At the Unix time `at`, this node was a primary, and left the backup to the owner with the token `against`.

    - `cluster_token`: that of its cluster, if it asks the owner's node for approval
    - `consent`: that node's approval, the last TXID that the owner can have stored according to its disk
    """

    node: str
    against: str
    at: float
    cluster_token: str = ""
    consent: int | None = None


def read_manifest(store: BackupStore) -> BackupManifest | None:
    """Return None if the manifest is missing or damaged. Raise BackupError."""
    with suppress(DamagedBackup, KeyError, TypeError):
        values = store.read_json(_MANIFEST)
        if values["version"] > _VERSION:
            raise BackupError(f"{store.url} was written by a newer version of litefs_django. Upgrade this node.")
        values = complete_manifest(values, store.url)
        values |= _as_tuples(values["end"], values["takeovers"])
        values["start"] = values["start"] and _as_start(*values["start"])
        return from_json(BackupManifest, values)
    return None


def write_manifest(store: BackupStore, manifest: BackupManifest) -> None:
    store.write_json(_MANIFEST, {"version": _VERSION, **asdict(manifest)})


def _as_tuples(end: Any, takeovers: Any) -> dict[str, Any]:
    return {"end": end and End(*end), "takeovers": tuple(Takeover(*values) for values in takeovers)}


def _as_start(since: int, shared: int, end: Any, takeovers: Any) -> HistoryStart:
    return HistoryStart(since, shared, **_as_tuples(end, takeovers))


def read_starts(store: BackupStore) -> dict[int, HistoryStart]:
    """Return the start of each history after the first one, unless its file is damaged."""
    starts = {}
    for path, _, _ in store.storage.files(_HISTORIES):
        with suppress(DamagedBackup, KeyError):
            values = store.read_json(path)
            if "crc" in values:
                starts[values["history"]] = _as_start(*values["start"])
    return starts


def write_start(store: BackupStore, history: int, start: HistoryStart) -> None:
    store.write_json(_start_path(history), {"history": history, "start": start})


def delete_starts(store: BackupStore, before: int) -> None:
    """Delete the files of the histories before this one."""
    store.storage.delete([path for path, _, _ in store.storage.files(_HISTORIES) if path < _start_path(before)])


def _start_path(history: int) -> str:
    return f"{_HISTORIES}/{history:04x}.json"


def read_takeover_request(store: BackupStore) -> TakeoverRequest | None:
    try:
        return from_json(TakeoverRequest, store.read_json(_TAKEOVER_REQUEST))
    except DamagedBackup, TypeError:
        return None


def write_takeover_request(store: BackupStore, request: TakeoverRequest) -> None:
    store.write_json(_TAKEOVER_REQUEST, asdict(request))
