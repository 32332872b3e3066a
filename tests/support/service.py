"""A mock of an outside service, such as a payment provider. No rollback takes its calls back."""

import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from tests.support.local_server import LocalServer


class Service(LocalServer):
    """`calls` has the body of each POST to `url`. The response is the number of calls so far."""

    def __init__(self) -> None:
        calls: list[str] = []
        lock = threading.Lock()
        self.calls = calls

        class Handler(BaseHTTPRequestHandler):
            timeout = 30

            def do_POST(self) -> None:
                text = self.rfile.read(int(self.headers["Content-Length"])).decode()
                with lock:
                    calls.append(text)
                    count = len(calls)
                self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{count}".encode())

        super().__init__(Handler)


class FileService:
    """The same in a file, which the hosts of a simulated network can reach even while they are cut off."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._path = path
        self.url = str(path)

    @property
    def calls(self) -> list[str]:
        return self._path.read_text().splitlines()
