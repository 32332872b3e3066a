import asyncio
import os
import socket
from io import BytesIO
from typing import Any

import pytest
from django.http import FileResponse, HttpRequest
from django.http.response import HttpResponseBase
from django.test import AsyncRequestFactory, RequestFactory

from litefs_django.forwarding.blocking_steps import Forward, RunView, Steps
from litefs_django.forwarding.flow_runner import StepMiddleware
from litefs_django.forwarding.wire.transport import OutgoingRequest
from tests.unit.forwarding.wire.test_clients import in_memory


class OnlyView(StepMiddleware):
    def steps(self, request: HttpRequest) -> Steps[HttpResponseBase]:
        response: HttpResponseBase = yield RunView(request)
        return response


def test_file_is_read_while_it_is_sent_under_asgi() -> None:
    content = os.urandom(3_000_000)
    file = BytesIO(content)

    async def view(request: HttpRequest) -> FileResponse:
        return FileResponse(file)

    async def send() -> Any:
        response: Any = await OnlyView(view).__acall__(HttpRequest())
        parts = aiter(response)
        first = await anext(parts)
        assert file.tell() < 300_000
        assert first + b"".join([part async for part in parts]) == content
        return response

    assert asyncio.run(send())["Content-Length"] == "3000000"


def test_above_synchronous_middleware() -> None:
    middleware: Any = OnlyView(lambda request: FileResponse(BytesIO(b"file")))
    assert middleware(AsyncRequestFactory().get("/")).is_async
    assert not middleware(RequestFactory().get("/")).is_async


@pytest.mark.parametrize("visitor_leaves", [False, True])
def test_forwarded_stream_above_synchronous_middleware(visitor_leaves: bool) -> None:
    class Forwards(StepMiddleware):
        def steps(self, request: HttpRequest) -> Steps[HttpResponseBase]:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            response: HttpResponseBase = yield Forward(
                OutgoingRequest(
                    url=url, method="GET", target="/", headers=[], body=in_memory(b""), timeout=30, connect_timeout=30
                )
            )
            return response

    async def visit() -> None:
        middleware: Any = Forwards(lambda request: None)
        forwarded = asyncio.get_running_loop().run_in_executor(None, middleware, AsyncRequestFactory().get("/"))
        with listener.accept()[0] as primary, primary.makefile("rb") as request:
            primary.settimeout(30)
            while request.readline().strip():
                pass
            primary.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n")
            parts = aiter(await forwarded)
            assert await anext(parts) == b"first"
            following = asyncio.ensure_future(anext(parts))
            await asyncio.sleep(0)  # it begins to read
            if visitor_leaves:
                following.cancel()
                await asyncio.wait([following])
                assert request.read() == b"", "the primary's view would run on"
            else:
                primary.sendall(b"4\r\nlast\r\n0\r\n\r\n")
                assert [await following, *[part async for part in parts]] == [b"last"]

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        asyncio.run(visit())
