"""HTTP requests to a node or a proxy."""

import json
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlencode

Headers = Iterable[tuple[str, str]]


class NotConnected(ConnectionError):
    """Nothing was sent."""


@dataclass(frozen=True, slots=True)
class Reply:
    """A whole response."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes

    def all(self, name: str) -> list[str]:
        return [value for key, value in self.headers if key.lower() == name.lower()]

    def get(self, name: str) -> str | None:
        return next(iter(self.all(name)), None)

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class Endpoint:
    """Something that serves the site."""

    name: str
    address = "127.0.0.1"
    port: int

    @property
    def url(self) -> str:
        return f"http://{self.address}:{self.port}"

    def connect(self, timeout: float = 60.0) -> HTTPConnection:
        connection = HTTPConnection(self.address, self.port, timeout=timeout)
        connection.connect()
        return connection

    def fetch(
        self, method: str, path: str, body: Any = None, headers: Headers = (), *, timeout: float = 60.0, **kwargs: Any
    ) -> Reply:
        """Send one request, without additional headers except Host, and without following redirects."""
        try:
            connection = self.connect(timeout)
        except OSError as error:
            raise NotConnected(f"{self.name}: {error!r}") from error
        with closing(connection):
            send(connection, method, path, body, headers, **kwargs)
            with connection.getresponse() as response:
                return Reply(response.status, response.getheaders(), response.read())

    def raw(self, data: bytes, *, timeout: float = 30.0) -> bytes:
        """Send these bytes and return everything that the server sends until it closes the connection."""
        with closing(self.connect(timeout)) as connection:
            connection.sock.sendall(data)
            received = b""
            with suppress(ConnectionResetError):
                while chunk := connection.sock.recv(1 << 16):
                    received += chunk
            return received


def send(connection: HTTPConnection, method: str, path: str, body: Any, headers: Headers, **kwargs: Any) -> None:
    """Send a request. A dictionary is sent as a form."""
    headers = list(headers)
    connection.putrequest(
        method, path, skip_accept_encoding=True, skip_host=any(name.lower() == "host" for name, _ in headers)
    )
    if isinstance(body, dict):
        body = urlencode(body).encode()
        headers.append(("Content-Type", "application/x-www-form-urlencoded"))
    if isinstance(body, bytes):
        headers.append(("Content-Length", str(len(body))))
    for name, value in headers:
        connection.putheader(name, value)
    connection.endheaders(body, **kwargs)
