"""A proxy between two nodes that changes requests in all the ways that proxies and libraries do."""

import socket
from contextlib import suppress
from socketserver import StreamRequestHandler

from tests.support.local_server import LocalServer


class ChangingProxy(LocalServer):
    """`url` leads to the server on `port`. `seen` contains the changed requests, without their bodies."""

    def __init__(self, port: int) -> None:
        self.seen: list[bytes] = []
        proxy = self

        class Handler(StreamRequestHandler):
            def handle(self) -> None:
                """Forward one request, and close the connection."""
                lines = list(iter(self.rfile.readline, b"\r\n"))
                if not all(lines):
                    return
                length = next((int(line[15:]) for line in lines if line.lower().startswith(b"content-length:")), 0)
                head = b"".join(changed(lines))
                proxy.seen.append(head)
                with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)) as target:
                    target.sendall(head + b"\r\n" + self.rfile.read(length))
                    while chunk := target.recv(1 << 16):
                        self.wfile.write(chunk)

        super().__init__(Handler)


def changed(lines: list[bytes]) -> list[bytes]:
    """Return the request line and headers with another spelling of the path, and changed, new and missing headers."""
    request = lines[0].replace(b"%7e", b"~").replace(b"%c3%a4", b"%C3%A4")
    headers = {line.partition(b":")[0].lower(): line for line in lines[1:]}
    for name in (b"accept", b"x-dropped", b"user-agent"):
        headers.pop(name, None)
    headers |= {
        b"connection": b"Connection: close\r\n",
        b"host": b"Host: backend.example\r\n",
        b"x-forwarded-for": headers.get(b"x-forwarded-for", b"X-Forwarded-For:").rstrip() + b", 10.0.0.9\r\n",
        b"x-forwarded-proto": b"X-Forwarded-Proto: http\r\n",
        b"cookie": b"Cookie: affinity=1;" + headers.get(b"cookie", b"Cookie:")[7:].rstrip() + b"\r\n",
        b"via": b"Via: 1.1 proxy\r\n",
    }
    return [request, *headers.values()]
