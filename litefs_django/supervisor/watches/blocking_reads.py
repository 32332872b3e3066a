"""Reports reads that block a takeover or replication. Requests a restart of LiteFS if they cannot be canceled."""

import logging
import math
import time
from dataclasses import dataclass

from litefs_django.health.rules import Problem, Rule
from litefs_django.ipc.readers_file import LONG_READ, ReadersFile
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import Watch
from litefs_django.system.errors import LiteFSApiError

logger = logging.getLogger(__name__)

# Seconds.
_ANSWER_TIMEOUT = 1.0
_RESTART_AFTER = 5.0  # the backend has canceled its own reads by then

_MESSAGE = "this node can neither become the primary nor receive writes, because LiteFS waits for a read to end"


@dataclass(frozen=True, slots=True)
class _Blockage:
    """The LiteFS of this `generation` has been waiting for a read `since` then."""

    generation: int
    since: float


class BlockingReadsWatch(Watch):
    """Asks LiteFS if it waits for a read, but only while the cluster's writes wait for LiteFS."""

    name = "blocking-reads"

    def __init__(self, config: SupervisorConfig, litefs: LiteFSProcess) -> None:
        self._config = config
        self._litefs = litefs
        self._blockage: _Blockage | None = None
        self._is_reported = False

    @property
    def fault(self) -> str:
        """The reason to restart the running LiteFS; "" if there is none. The new mount has no readers."""
        blockage = self._current_blockage()
        if blockage is None or self._config.max_replication_wait == math.inf:
            return ""
        if time.monotonic() - blockage.since < _RESTART_AFTER:
            return ""
        return "a read that cannot be canceled blocks all writes"

    def problems(self) -> list[Problem]:
        if not self._is_reported:
            return []
        fix = (
            "End the read, such as a transaction in dbshell. Unless MAX_REPLICATION_WAIT is None, the node ends it "
            "within seconds."
        )
        return [Rule.NO_CANDIDATE.problem(f"{_MESSAGE}.", fix=fix)]

    def _current_blockage(self) -> _Blockage | None:
        """Return the blockage, unless LiteFS has restarted since."""
        blockage = self._blockage
        return blockage if blockage and blockage.generation == self._litefs.generation else None

    def check(self) -> None:
        generation = self._litefs.generation
        if not self._is_blocked():
            self._blockage = None
            self._is_reported = False
        elif self._current_blockage() is None:
            # LiteFS takes its lock several times in a failover, so one look may only have found an ordinary read.
            self._blockage = _Blockage(generation, time.monotonic())
            self._is_reported = False
        elif not self._is_reported:
            logger.warning(_MESSAGE)
            self._is_reported = True

    def _is_blocked(self) -> bool:
        # Ordinary reads end by themselves.
        if ReadersFile(self._config.run_path).seconds_urgent() < LONG_READ:
            return False
        try:
            return self._config.peers.client(self._config.name, _ANSWER_TIMEOUT).waits_for_readers()
        except LiteFSApiError:
            return False
