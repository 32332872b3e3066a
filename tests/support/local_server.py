"""An HTTP server in place of LiteFS, an application or a proxy."""

import socket
import sys
import threading
from http.server import ThreadingHTTPServer
from socketserver import BaseRequestHandler
from typing import Any

from tests.support.machine import CleanedUp


class _Server(ThreadingHTTPServer):
    # With the default of 5, the kernel drops connections of a crowd, and tries them again only after seconds.
    request_queue_size = socket.SOMAXCONN

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A client may close a connection that it has kept."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


class LocalServer(CleanedUp):
    """Serves on a free port of this machine, without a log. `url` is its address."""

    def __init__(self, handler: type[BaseRequestHandler]) -> None:
        quiet_handler = type("Handler", (handler,), {"log_message": lambda *args: None})
        self._server = _Server(("127.0.0.1", 0), quiet_handler)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def start(self) -> None:
        self._thread.start()

    def clean_up(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
