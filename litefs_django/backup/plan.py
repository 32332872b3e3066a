"""Chooses the files for a moment, and proves that they give that moment (DESIGN.md, rule 1)."""

import time as clock
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice

from litefs_django.backup.catalog import Catalog, Chain, History
from litefs_django.backup.errors import BackupError, DamagedBackup, NotInBackup
from litefs_django.backup.litestream_format import MAX_SKEW, SECOND, StoredHeader
from litefs_django.backup.store import SNAPSHOTS, StoredFile

# A snapshot's time can be that of the end of its copy, which is at most this much later than its last transaction.
_COPY_TIME = 3600 * SECOND


@dataclass(frozen=True, slots=True)
class Plan:
    """The files for a restore, in order. `end` is the header of the last one.

    `is_newest` is True if the history has no later transaction, `is_current` if it is the backup's newest history.
    """

    history: History
    files: Sequence[StoredFile]
    end: StoredHeader
    is_newest: bool
    is_current: bool


def plan(catalog: Catalog, at: float | None = None, name: str | None = None) -> Plan:
    """Choose the files for the newest state, or for the one at a Unix time.

    `name` chooses the history. The default is the one on which the site ran at that time. Raise BackupError.
    """
    time = None if at is None else round(at * SECOND)
    history = _find_history(catalog, time, name)
    try:
        found = _plan(catalog, history, time)
        if time is None or name is not None:
            return found
        # The site may have run on transactions that it has lost since. They win if they reach at least as far.
        for lost in catalog.lost(after=time):
            with suppress(_NoSnapshot):
                if lost.since <= time and _plan(catalog, lost, None).end.time >= found.end.time:
                    return _plan(catalog, lost, time)
        return found
    except NotInBackup as error:
        raise _with_nearest(error, catalog, history, time, is_named=name is not None) from None


class _NoSnapshot(NotInBackup):
    """The history has no snapshot before the moment."""


def _find_history(catalog: Catalog, time: int | None, name: str | None) -> History:
    if name is None:
        return [history for history in catalog.histories if time is None or history.since <= max(time, 0)][-1]
    histories = {history.name: history for history in (*catalog.histories, *catalog.lost())}
    if name not in histories:
        raise BackupError(f"{catalog.store.url} has no history {name!r}. litefs_backups lists those that it has.")
    return histories[name]


def _plan(catalog: Catalog, history: History, time: int | None) -> Plan:
    return catalog.avoiding_damage(partial(_try_plan, catalog, history, time))


def _try_plan(catalog: Catalog, history: History, time: int | None) -> Plan:
    """Return the plan if the backup proves the moment. Otherwise raise NotInBackup with the most exact reason."""
    snapshot, following, chain = _follow(catalog, history, time)
    files = [snapshot, *chain.files]
    end = catalog.header(files[-1])
    damaged = catalog.damage_after(history, end.last)
    # A gap separates the chain from further transactions before the time.
    is_cut_off = chain.last is not None and catalog.header(chain.last).last > end.last
    has_later_files = bool(is_cut_off or damaged or chain.later or following)
    has_later_end = history.end is not None and history.end.last > end.last
    is_newest = not has_later_files and not has_later_end
    if time is None:
        is_proved = is_newest
    else:
        is_last_known = is_newest and not end.is_end_recorded and history.end is None
        is_proved = not is_cut_off and (is_last_known or time <= _proved_until(catalog, history, end, chain, following))
    if is_proved:
        return Plan(history, files, end, is_newest, is_current=history is catalog.histories[-1])
    url = catalog.store.url
    if damaged:
        reason = str(catalog.unusable[damaged[0]])
    elif is_newest:
        reason = f"{url} ends before this time: later transactions, if there were any, have not been stored."
    elif any(file.first <= end.last + 1 for file in chain.later if file.level == 0):
        reason = f"{url} has only the state at the end of this second."
    else:
        reason = f"{url} lacks {'its last transactions' if time is None else 'transactions from about this time'}."
    raise NotInBackup(reason, before=end.time / SECOND)


def _follow(catalog: Catalog, history: History, time: int | None) -> tuple[StoredFile, StoredFile | None, Chain]:
    """Return the last snapshot up to this time, the earliest one after it, and the files that continue the first."""
    following = None
    limit = None  # no file that begins after this TXID is needed, which shortens the listings
    for snapshot in reversed(catalog.files(history, SNAPSHOTS)):
        taken = catalog.header(snapshot).time
        if time is None or taken <= time:
            return snapshot, following, catalog.follow(history, snapshot.last, time, limit)
        if following is None or taken <= catalog.header(following).time:
            following = snapshot
        if taken > time + _COPY_TIME:
            limit = snapshot.last + 1
    url = catalog.store.url
    damaged = [file for file in catalog.damage_after(history, 0) if file.level == SNAPSHOTS]
    if damaged:
        raise _NoSnapshot(str(catalog.unusable[damaged[0]]))
    if not catalog.all_snapshots:
        raise _NoSnapshot(f"{url} contains no complete backup.")
    is_before_backup = following == catalog.all_snapshots[0] if following else not history.since
    if is_before_backup:
        raise _NoSnapshot(f"The backup in {url} begins after this time.")
    raise _NoSnapshot(f"{url} lacks a snapshot from {'after its last gap' if time is None else 'before this time'}.")


def _proved_until(
    catalog: Catalog, history: History, end: StoredHeader, chain: Chain, following: StoredFile | None
) -> int:
    """Return the time until which the last transaction of `end` is known to have been the newest one."""
    for file in reversed(chain.later):  # level 0 first
        header = catalog.header(file)
        is_next = (header.first, header.before) == (end.last + 1, end.after)
        if not is_next or not header.begin:
            continue
        if not header.has_checksum:
            catalog.store.verify(file)
        # The next transaction cannot be later than now, or than a snapshot that contains it.
        latest = clock.time() * SECOND
        if following is not None and following.last >= file.last:
            latest = min(latest, catalog.header(following).time)
        if header.begin > latest + MAX_SKEW:
            return end.until  # the clock was far ahead
        return max(end.time, header.begin - 1)
    if history.end is not None and (history.end.last, history.end.checksum) == (end.last, end.after):
        return max(end.until, history.end.until)
    return end.until


def _with_nearest(
    error: NotInBackup, catalog: Catalog, history: History, time: int | None, *, is_named: bool
) -> NotInBackup:
    """Return the error with the nearest moments that can be restored; if `is_named`, only in this history."""
    histories = [history] if is_named else catalog.histories
    index = histories.index(history)
    before = error.before
    for earlier in reversed(histories[:index]):
        if before is None:
            before = _last_moment(catalog, earlier)
    after = None
    for later in histories[index:]:
        if after is None and time is not None:
            after = _first_moment(catalog, later, time)
    return NotInBackup(str(error), before, after)


def _last_moment(catalog: Catalog, history: History) -> float | None:
    """Return the last Unix time that can be restored in this history."""
    try:
        return _plan(catalog, history, None).end.time / SECOND
    except NotInBackup as error:
        return error.before


def _first_moment(catalog: Catalog, history: History, time: int) -> float | None:
    """Return the first Unix time after `time` that can be restored in this history."""

    def candidates() -> Iterator[int]:
        yield history.since
        snapshots = (catalog.header(file).time for file in catalog.files(history, SNAPSHOTS))
        yield from islice((taken for taken in snapshots if taken > time), 1)
        with suppress(NotInBackup):
            _, _, chain = _follow(catalog, history, time)
            yield from (catalog.header(file).time for file in chain.later)

    for candidate in catalog.avoiding_damage(lambda: sorted(candidates())):
        with suppress(NotInBackup, DamagedBackup):
            if candidate > time:
                _plan(catalog, history, candidate)
                return candidate / SECOND
    return None
