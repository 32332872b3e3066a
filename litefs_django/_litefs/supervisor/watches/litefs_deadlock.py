"""Detection of a LiteFS that hangs.

LiteFS v0.5.14 can deadlock when its role changes while a process looks up a missing file on the mount: `Store.setLease`
(store.go) and `RootNode.Lookup` (fuse/root_node.go) take the same two locks in opposite order. Then every process that
uses the mount hangs until LiteFS is killed. The fence only kills a LiteFS that it knows to be the primary.
"""

from __future__ import annotations

import logging
import time

from litefs_django._litefs.errors import LiteFSApiError
from litefs_django._litefs.peers.litefs_api import LiteFSClient
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.watch import Watch

logger = logging.getLogger(__name__)

_TIMEOUT = 5.0  # seconds for the mount, and then again for the API


class DeadlockWatch(Watch):
    """Kills LiteFS if neither its mount nor its API responds.

    Both must time out, because either can block while LiteFS works: the mount during a large commit with a rollback
    journal, and the API because of a firewall.
    """

    name = "hang-watch"

    def __init__(self, api_url: str, litefs: LiteFSProcess) -> None:
        self._client = LiteFSClient(api_url, _TIMEOUT)
        self._litefs = litefs

    def check(self) -> None:
        since = self._litefs.blocked_since()
        if since is None or time.monotonic() < since + _TIMEOUT:
            return
        if self._api_times_out() and self._litefs.blocked_since() == since:
            logger.error("LiteFS has not responded for %.0f s, restarting it", time.monotonic() - since)
            self._litefs.kill()

    def _api_times_out(self) -> bool:
        try:
            self._client.info()
        except LiteFSApiError as error:
            return isinstance(error.__cause__, TimeoutError)
        return False
