"""uvicorn as a worker of gunicorn that loses no request when it stops."""

from __future__ import annotations

import asyncio
import socket

import uvicorn
from uvicorn_worker import UvicornWorker

_LAST_REQUESTS = 0.5  # seconds for the requests of connections that were just accepted


class Worker(UvicornWorker):
    def run(self) -> None:
        shutdown = uvicorn.Server.shutdown

        # uvicorn closes connections whose request it has not read yet.
        async def stop_accepting_first(server: uvicorn.Server, sockets: list[socket.socket] | None = None) -> None:
            for listener in server.servers:
                listener.close()
            await asyncio.sleep(_LAST_REQUESTS)
            await shutdown(server, sockets)

        uvicorn.Server.shutdown = stop_accepting_first  # type: ignore[method-assign, assignment]
        super().run()
