"""HTTP server of the page. Only this machine can connect, and other web pages in the browser cannot use it."""

import json
import sys
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from demonstration.cluster_view import ACTIONS, ClusterView
from nodes import NodeError

PAGE = Path(__file__).parent / "page"
FILES = {
    "/": ("page.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
}
HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'self'; img-src data:; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
}


class PageServer(ThreadingHTTPServer):
    """Serves the page on a free port of 127.0.0.1."""

    daemon_threads = True

    def __init__(self, cluster: ClusterView) -> None:
        super().__init__(("127.0.0.1", 0), partial(PageHandler, cluster))
        self.url = f"http://127.0.0.1:{self.server_port}/"

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print the exception, unless the browser has closed the connection."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


class PageHandler(BaseHTTPRequestHandler):
    """GET / and /state, and POST /NODE/ACTION."""

    server: PageServer

    def __init__(self, cluster: ClusterView, *args: object) -> None:
        self.cluster = cluster
        super().__init__(*args)

    def do_GET(self) -> None:
        if not self._has_local_host():
            self._respond(403, b"Open this page as 127.0.0.1 or localhost.")
        elif self.path == "/state":
            self._respond(200, json.dumps(self.cluster.as_json()).encode(), "application/json")
        elif self.path in FILES:
            name, content_type = FILES[self.path]
            self._respond(200, (PAGE / name).read_bytes(), content_type)
        else:
            self._respond(404, b"Not found.")

    def do_POST(self) -> None:
        # Browsers send the origin of the page with each POST request.
        if not self._has_local_host() or self.headers["Origin"] != f"http://{self.headers['Host']}":
            self._respond(403, b"Only the page of the demonstration can do this.")
            return
        name, _, action = self.path[1:].partition("/")
        if name not in self.cluster.views or action not in ACTIONS:
            self._respond(404, b"Not found.")
            return
        try:
            self.cluster.act(name, action)
        except NodeError as error:
            self._respond(409, str(error).encode())
        else:
            self._respond(204)

    def _has_local_host(self) -> bool:
        """Return False if another host name leads here: a web page could choose its own (DNS rebinding)."""
        port = self.server.server_port
        return self.headers["Host"] in (f"127.0.0.1:{port}", f"localhost:{port}")

    def _respond(self, status: int, body: bytes = b"", content_type: str = "text/plain; charset=utf-8") -> None:
        self.send_response(status)
        for name, value in {**HEADERS, "Content-Type": content_type, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing: the page asks for the state twice a second."""
