"""Decides which commits are saved after this node has lost the lease (DESIGN.md, "The outcome of a last commit").

The lease process publishes the result in a file in RUN_PATH. The application's commits wait for it.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import msgspec

from litefs_django.cluster.raft.rules.state import MAX_STARTS, StartPositions, State
from litefs_django.ipc.node_file import name_digest
from litefs_django.litefs.positions import Position, parse_positions
from litefs_django.litefs.transaction_files import history_contains

logger = logging.getLogger(__name__)

NAME = "outcomes"


def grant_id(start: StartPositions) -> int:
    """Return a number for this grant alone. Grants count from 0 again after all nodes have restarted."""
    return name_digest(f"{start.session}/{start.grant}")


@dataclass(frozen=True, slots=True, kw_only=True)
class GrantOutcome:
    """The fate of the transactions of one of this node's grants, after the grants up to `compared`. Pure.

    - `kept`: the last TXID of each database that all later primaries have taken over; None before the first one
    - `lost_after`: the TXIDs at the start of the first one that its standbys have confirmed; None until then
    """

    compared: int
    kept: dict[str, int] | None = None
    lost_after: dict[str, int] | None = None

    def after(self, starts: Sequence[StartPositions], is_own: Callable[[str, Position], bool]) -> GrantOutcome:
        """Return the outcome after these starts. `is_own` tells if this node's copy of a database has a position."""
        outcome = self
        for start in starts:
            if not outcome.is_settled and start.grant == outcome.compared + 1:
                outcome = outcome._compare(start, is_own)
            if not outcome.is_settled and start.grant == outcome.compared and start.is_confirmed:
                outcome = outcome._settle(start)
        return outcome

    def _compare(self, start: StartPositions, is_own: Callable[[str, Position], bool]) -> GrantOutcome:
        kept = {name: at.txid for name, at in parse_positions(start.positions).items() if is_own(name, at)}
        if self.kept is not None:
            # An equal checksum is not enough: a primary in between may have repeated a lost change, such as adding 1.
            kept = {name: min(txid, self.kept.get(name, 0)) for name, txid in kept.items()}
        return GrantOutcome(compared=start.grant, kept=kept)

    def _settle(self, start: StartPositions) -> GrantOutcome:
        if self.kept is None:  # it is this node's own start
            return self
        return replace(self, lost_after={name: at.txid for name, at in parse_positions(start.positions).items()})

    @property
    def is_settled(self) -> bool:
        return self.lost_after is not None

    def is_saved(self, database: str, txid: int) -> bool | None:
        """Return True if each later primary has this transaction, False if none has, and None if that is unknown."""
        if self.kept is None or self.lost_after is None:
            return None
        if txid <= self.kept.get(database, 0):
            return True
        return False if txid > self.lost_after.get(database, txid) else None


def read_outcomes(run_path: Path) -> dict[int, GrantOutcome]:
    """Return the outcomes by `grant_id`; none if the file is missing or unreadable."""
    try:
        return msgspec.json.decode((run_path / NAME).read_bytes(), type=dict[int, GrantOutcome])
    except OSError, msgspec.MsgspecError:
        return {}


class OutcomeTracker:
    """Follows the starts of later primaries for each grant of this node. Used in the event loop."""

    def __init__(self, run_path: Path, data_path: Path, read_state: Callable[[], State]) -> None:
        self._run_path = run_path
        self._is_own = partial(history_contains, data_path)
        self._read_state = read_state
        self._outcomes = read_outcomes(run_path)  # commits outlive a lease process
        self._published = dict(self._outcomes)
        self._seen: tuple[StartPositions, ...] = ()  # the starts of the last finished step
        self._changed = asyncio.Event()

    def begin(self, start: StartPositions) -> None:
        """Track a grant of this node. Call this before LiteFS becomes the primary."""
        if grant_id(start) not in self._outcomes:
            self._outcomes[grant_id(start)] = GrantOutcome(compared=start.grant)
            self._outcomes = dict(list(self._outcomes.items())[-MAX_STARTS:])
            self._changed.set()

    def on_change(self) -> None:
        """Call this after each change of the replicated state."""
        if self._read_state().starts != self._seen:
            self._changed.set()

    def has_compared(self, grant: int) -> bool:
        """Return True once LiteFS may follow this grant. That can replace the files which the comparison needs."""
        is_open = any(not outcome.is_settled for outcome in self._outcomes.values())
        return not is_open or any(start.grant == grant for start in self._seen)

    async def run(self) -> None:
        """Take a step after each change, until this task is canceled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            starts = self._read_state().starts
            for key in self._outcomes.keys() & map(grant_id, starts):
                if not self._outcomes[key].is_settled:
                    self._outcomes[key] = await asyncio.to_thread(self._outcomes[key].after, starts, self._is_own)
            if self._outcomes != self._published:
                self._published = dict(self._outcomes)
                await asyncio.to_thread(self._publish, self._published)
            self._seen = starts

    def _publish(self, outcomes: Mapping[int, GrantOutcome]) -> None:
        """Replace the file. It needs no sync: no commit outlives the machine."""
        path = self._run_path / NAME
        part = path.with_name(f".{NAME}")
        try:
            part.write_bytes(msgspec.json.encode(outcomes))
            part.chmod(0o644)
            part.rename(path)
        except OSError as error:
            logger.error("Cannot write %s, so the outcome of the last commits stays unknown: %s", path, error)
            # With the old file, the next lease process would repeat a comparison too late.
            with suppress(OSError):
                os.unlink(path)
