"""A small HTTP/1.1 server for this node's LiteFS and supervisor."""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote

import h11

from litefs_django.system.event_loop import BackgroundTasks

logger = logging.getLogger(__name__)

_MAX_BODY = 64 << 10  # bytes


class Request(NamedTuple):
    method: str
    path: str
    query: Mapping[str, str]
    body: bytes = b""


class Response(NamedTuple):
    """A handler's response. Its `text` is JSON if the status is 200."""

    text: str = ""
    status: int = 200


Handler = Callable[[Request], Awaitable[Response]]


async def serve_http(listener: socket.socket, handle: Handler) -> None:
    """Serve a listening socket until this task is canceled. A handler continues if its client disconnects."""
    tasks = BackgroundTasks()

    def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.start(_serve_connection(reader, writer, handle), is_vital=False)

    # Not start_unix_server, which removes the socket's file at the end: the next process gets the same socket.
    with closing(await asyncio.start_server(on_connection, sock=listener)):
        await asyncio.Event().wait()


async def _serve_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, handle: Handler) -> None:
    connection = h11.Connection(h11.SERVER)
    # The client has closed the connection, or has sent HEAD, which neither LiteFS nor the supervisor does.
    with closing(writer), suppress(OSError, h11.LocalProtocolError):
        try:
            while request := await _read_request(connection, reader):
                response = await _respond(request, handle)
                writer.write(_encode(connection, response))
                await writer.drain()
                if connection.our_state is h11.MUST_CLOSE:
                    return
                connection.start_next_cycle()
        except h11.RemoteProtocolError as error:
            writer.write(_encode(connection, Response(f"Invalid request: {error}", status=400)))


async def _read_request(connection: h11.Connection, reader: asyncio.StreamReader) -> Request | None:
    """Return the next request; None at the end of the connection. Raise h11.RemoteProtocolError."""
    head = await _next_event(connection, reader)
    if not isinstance(head, h11.Request):
        return None
    body = b""
    while isinstance(event := await _next_event(connection, reader), h11.Data):
        body += event.data
        if len(body) > _MAX_BODY:
            raise h11.RemoteProtocolError("the body is too large")
    path, _, query = head.target.decode().partition("?")
    return Request(head.method.decode(), unquote(path), dict(parse_qsl(query, keep_blank_values=True)), body)


async def _next_event(connection: h11.Connection, reader: asyncio.StreamReader) -> object:
    while (event := connection.next_event()) is h11.NEED_DATA:
        connection.receive_data(await reader.read(_MAX_BODY))
    return event


async def _respond(request: Request, handle: Handler) -> Response:
    try:
        return await handle(request)
    except Exception:
        logger.exception("Internal error in %s %s", request.method, request.path)
        return Response("Internal error", status=500)


def _encode(connection: h11.Connection, response: Response) -> bytes:
    body = response.text.encode()
    content_type = "application/json" if response.status == 200 else "text/plain"
    head = h11.Response(
        status_code=response.status,
        reason=HTTPStatus(response.status).phrase,
        headers=[("Content-Type", f"{content_type}; charset=utf-8"), ("Content-Length", str(len(body)))],
    )
    return connection.send(head) + connection.send(h11.Data(body)) + connection.send(h11.EndOfMessage())
