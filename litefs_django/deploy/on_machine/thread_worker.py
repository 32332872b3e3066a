"""The threaded worker for sites that pin gunicorn 21 to 23. Later versions need neither of its changes."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Any

from gunicorn.workers.gthread import TConn, ThreadWorker


class Worker(ThreadWorker):
    def accept(self, server: object, listener: socket.socket) -> None:
        """Start a thread at once. The original waits for the first bytes, and drops the request if it stops before."""
        with suppress(BlockingIOError, ConnectionAbortedError):
            connection, client = listener.accept()
            self.nr_conns += 1
            self.enqueue_req(TConn(self.cfg, connection, client, server))

    def handle_request(self, request: Any, connection: object) -> Any:
        """gunicorn 21 would accept a visitor's SCRIPT_NAME, and X_FORWARDED_FOR as X-Forwarded-For."""
        if not hasattr(self.cfg, "header_map"):
            request.headers = [(name, value) for name, value in request.headers if "_" not in name]
        return super().handle_request(request, connection)
