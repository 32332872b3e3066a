"""Finds the TXID of the last commit in the WAL index without a request to LiteFS (../DESIGN.md, "The last TXID")."""

from pathlib import Path
from typing import NamedTuple
from weakref import WeakKeyDictionary

from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.writing.wal_index import IndexState, WalIndex
from litefs_django.litefs import transaction_files


class _Match(NamedTuple):
    """The transaction `txid` has led to `state`."""

    era: object
    state: IndexState
    txid: int


# The last one that this process has found for each database.
_matches: dict[Path, _Match] = {}
# The same for an empty WAL, by connection: once all connections have closed, a new index can repeat such a state.
_empty_matches: WeakKeyDictionary[WalIndex, _Match] = WeakKeyDictionary()


def _era(file: DatabaseFile) -> object:
    """Return a value that changes whenever TXIDs may get another meaning."""
    node_file = file.node_file
    return (node_file.generation(), node_file.role_changes(), node_file.history())


def guess_txid(file: DatabaseFile, state: IndexState) -> int | None:
    """Return the TXID that this state probably has, or is about to get. Only `has_led_to` proves it."""
    match = _matches.get(file.path)
    if match is None or match.era != _era(file):
        return None
    return match.txid + state.commits - match.state.commits


def has_led_to(file: DatabaseFile, txid: int, state: IndexState) -> bool:
    """Return True if LiteFS has this transaction, and its frames are the last ones in this state of the index."""
    match = _Match(_era(file), state, txid)
    if _matches.get(file.path) == match:
        return True
    if transaction_files.read_wal_end(file.settings.data_path, file.path.name, txid) != (state.salt, state.frames):
        return False
    _matches[file.path] = match
    return True


def forget(file: DatabaseFile) -> None:
    """Call this after a wrong guess. `guess_txid` then returns None until the next `find_last`."""
    _matches.pop(file.path, None)


def has_successor(file: DatabaseFile, txid: int) -> bool:
    return transaction_files.has_file(file.settings.data_path, file.path.name, txid + 1)


def find_before_log(file: DatabaseFile, wal_index: WalIndex, state: IndexState) -> int:
    """Return a TXID that covers all that readers see in this state, which has no frames. Raise MountError.

    No file can prove it, so ask LiteFS once for each state. It has recorded each commit before the WAL was emptied.
    """
    era = _era(file)
    match = _empty_matches.get(wal_index)
    if match is None or (match.era, match.state) != (era, state) or not _is_last_file(file, match.txid):
        match = _Match(era, state, file.last_txid())
        _empty_matches[wal_index] = match
    return match.txid


def _is_last_file(file: DatabaseFile, txid: int) -> bool:
    # Without access to LiteFS's files, there would never be a successor.
    return transaction_files.has_file(file.settings.data_path, file.path.name, txid) and not has_successor(file, txid)


def find_last(file: DatabaseFile, state: IndexState | None) -> int:
    """Return the same as `file.last_txid()`. `state` is the current one. Raise MountError."""
    if state is None or not state.frames:
        return file.last_txid()
    txid = guess_txid(file, state)
    if txid is not None and has_led_to(file, txid, state) and not has_successor(file, txid):
        file.remember_txid(txid)
        return txid
    txid = file.last_txid()
    # This call remembers the match, so that the next guess starts from here.
    has_led_to(file, txid, state)
    return txid
