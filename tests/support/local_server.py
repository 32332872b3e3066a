"""An HTTP server in place of LiteFS, an application or a proxy."""

from __future__ import annotations

import threading
from http.server import ThreadingHTTPServer
from socketserver import BaseRequestHandler

from tests.support.machine import CleanedUp


class LocalServer(CleanedUp):
    """Serves on a free port of this machine, without a log. `url` is its address."""

    def __init__(self, handler: type[BaseRequestHandler]) -> None:
        quiet_handler = type("Handler", (handler,), {"log_message": lambda *args: None})
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), quiet_handler)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def start(self) -> None:
        self._thread.start()

    def clean_up(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
