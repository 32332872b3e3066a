"""The lease process's HTTP server, on a real socket."""

import asyncio
import socket
from contextlib import closing

import pytest

from litefs_django.cluster.election.http_server import Request, Response, serve_http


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


PUT = b"PUT /%C3%A4?a=b+c HTTP/1.1\r\nHost: lease\r\n"


async def test_a_connection_continues_after_an_error() -> None:
    answer = await exchange(b"GET / HTTP/1.1\r\nHost: lease\r\n\r\n" + PUT + b"Content-Length: 2\r\n\r\n{}")
    assert answer.startswith(b"HTTP/1.1 500 ")
    assert answer.decode().endswith("Content-Length: 14\r\n\r\nPUT /ä b c {}")


async def test_the_client_can_end_the_connection() -> None:
    answer = await exchange(PUT + b"Connection: close\r\n\r\n" + PUT + b"\r\n")
    assert answer.count(b"HTTP/1.1 200 ") == 1


@pytest.mark.parametrize(
    "rest",
    [
        b"x\r\n\r\n",
        b"Content-Length: -1\r\n\r\n",
        b"Transfer-Encoding: x\r\n\r\n",
        pytest.param(b"Content-Length: 2\r\n\r\n{", id="incomplete"),
        pytest.param(b"Content-Length: 70000\r\n\r\n" + bytes(70_000), id="large"),
    ],
)
async def test_an_invalid_request_is_refused(rest: bytes) -> None:
    assert (await exchange(PUT + rest)).startswith(b"HTTP/1.1 400 ")
