"""The lease process's HTTP server, on a real socket."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing

import pytest

from litefs_django._litefs.election.http_server import Request, Response, serve_http


async def echo(request: Request) -> Response:
    return Response(f"{request.method} {request.path} {request.query['a']} {request.body.decode()}")


async def exchange(data: bytes) -> bytes:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(serve_http(listener, echo))
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        with closing(writer):
            writer.write(data)
            writer.write_eof()
            answer = await reader.read()
        serving.cancel()
        await asyncio.wait([serving])
    return answer


async def test_a_connection_continues_after_an_error() -> None:
    answer = await exchange(b"GET / HTTP/1.1\r\n\r\nPUT /%C3%A4?a=b+c HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}")
    assert answer.startswith(b"HTTP/1.1 500 ")
    assert answer.decode().endswith("Content-Length: 14\r\n\r\nPUT /ä b c {}")


@pytest.mark.parametrize("header", [b"x", b"Content-Length: -1", b"Content-Length: 99999", b"Transfer-Encoding: x"])
async def test_an_invalid_request_is_refused(header: bytes) -> None:
    assert (await exchange(b"PUT /?a=b HTTP/1.1\r\n" + header + b"\r\n\r\n")).startswith(b"HTTP/1.1 400 ")


async def test_an_incomplete_request_does_not_run() -> None:
    assert await exchange(b"PUT /?a=b HTTP/1.1\r\nContent-Length: 2\r\n\r\n{") == b""
