"""Connections to far nodes that are opened before they are needed: TCP and TLS take a round trip each."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path

from litefs_django.cluster.raft.rules.layout import FAR, Layout
from litefs_django.cluster.replication.connection import Connection
from litefs_django.cluster.replication.tunnel import TunnelEntrance
from litefs_django.system.event_loop import BackgroundTasks
from litefs_django.system.mutual_tls import TUNNEL

# Seconds between two checks for missing connections, and after an attempt that has failed.
_INTERVAL = 0.1
_RETRY = 1.0
# Open connections to a far primary, for that many forwarded requests at the same time.
_SPARES_TO_PRIMARY = 6


class SpareConnections:
    """A pool for each node, used in the event loop. `dial` returns a new connection to a node, or raises OSError."""

    def __init__(self, dial: Callable[[str], Awaitable[Connection]]) -> None:
        self._dial = dial
        self._wanted: Mapping[str, int] = {}
        self._idle: dict[str, list[Connection]] = {}
        self._refilling: dict[str, asyncio.Task[None]] = {}
        self._tasks = BackgroundTasks()

    def __contains__(self, node: str) -> bool:
        return node in self._wanted

    def keep(self, wanted: Mapping[str, int]) -> None:
        """Keep this number of connections open to each node, and close those to other nodes."""
        self._wanted = wanted
        for node in self._refilling.keys() - wanted.keys():
            self._refilling.pop(node).cancel()
            for connection in self._idle.pop(node):
                connection.cut()
        for node in wanted.keys() - self._refilling.keys():
            self._idle[node] = []
            self._refilling[node] = self._tasks.start(self._refill(node))

    async def take(self, node: str, protocol: str) -> Connection:
        """Return a connection for this protocol, a new one if there is no spare one. Raise OSError."""
        idle = self._prune(node)
        connection = idle.pop(0) if idle else await self._dial(node)
        connection.writer.write(f"{protocol}\n".encode())
        return connection

    def _prune(self, node: str) -> list[Connection]:
        """Drop the idle connections that are closed or not wanted. Return the list of the others."""
        idle = self._idle.get(node, [])
        for connection in idle.copy():
            if connection.writer.is_closing() or connection.reader.at_eof() or len(idle) > self._wanted[node]:
                idle.remove(connection)
                connection.cut()
        return idle

    async def _refill(self, node: str) -> None:
        while True:
            idle = self._prune(node)
            missing = self._wanted[node] - len(idle)
            results = await asyncio.gather(*(self._try_to_add(node) for _ in range(missing)))
            await asyncio.sleep(_INTERVAL if all(results) else _RETRY)

    async def _try_to_add(self, node: str) -> bool:
        idle = self._idle[node]
        try:
            connection = await self._dial(node)
        except OSError:
            return False
        idle.append(connection)
        return True


class FarNodes:
    """The spare connections and the tunnel of the node `name`. Used in the event loop (DESIGN.md, "The tunnel")."""

    def __init__(self, name: str, spares: SpareConnections, run_path: Path) -> None:
        self._name = name
        self._spares = spares
        self.tunnel = TunnelEntrance(run_path, partial(spares.take, protocol=TUNNEL))
        self._last_arguments: tuple[Layout, str | None] | None = None

    def stay_connected(self, layout: Layout, holder: str | None) -> None:
        """Keep connections open for requests to a far primary, and for replication from the next one."""
        if (layout, holder) == self._last_arguments:
            return
        self._last_arguments = layout, holder
        far = [name for name in layout.candidates if layout.distance(self._name, name, unknown=0.0) >= FAR]
        self._spares.keep({name: _SPARES_TO_PRIMARY if name == holder else 1 for name in far})
        self.tunnel.lead_to(holder if holder in far else None)
