"""The clocks of other nodes, compared with this machine's."""

from __future__ import annotations

from collections.abc import Iterable

from litefs_django._litefs.errors import LiteFSApiError
from litefs_django._litefs.peers.peers import Peers
from litefs_django._litefs.system.threads import call_for_each


def clock_offsets(peers: Peers, names: Iterable[str], timeout: float = 2.0) -> dict[str, tuple[float, float]]:
    """Return LiteFSClient.clock_offset() of each node that answers within `timeout` seconds."""

    def ask(name: str) -> tuple[float, float] | None:
        try:
            return peers.client(name, timeout).clock_offset()
        except LiteFSApiError:
            return None

    found = call_for_each(names, ask, timeout)
    return {name: offset for name, offset in found.items() if offset is not None}
