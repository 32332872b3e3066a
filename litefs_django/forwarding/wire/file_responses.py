"""Streams files and forwarded responses under ASGI. Django would read all of one before it sends the first byte."""

from collections.abc import AsyncIterator, Iterator
from typing import Any

from asgiref.sync import sync_to_async
from django.http import FileResponse
from django.http.response import HttpResponseBase

from litefs_django.forwarding.wire.http_response import ResponseBody
from litefs_django.forwarding.wire.transport import PrimaryResponse

_BLOCK_SIZE = 1 << 18  # bytes for each change of the thread


def read_while_sending(response: HttpResponseBase) -> None:
    """Give such a response an asynchronous iterator, which Django sends part by part. Leave others as they are."""
    if isinstance(response, FileResponse) and not response.is_async:
        parts: Any = response.streaming_content
        response.streaming_content = _blocks(parts)
        response.headers.setdefault("Accept-Ranges", "none")  # marks a file, which the worker need not read ahead
    elif isinstance(response, PrimaryResponse) and not response.is_async:
        body = response.body
        response.streaming_content = body.stream() if isinstance(body, ResponseBody) else _arrived(body)


async def _arrived(parts: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Yield a body that is in memory, because it came with the head."""
    for part in parts:
        yield part


async def _blocks(parts: Iterator[bytes]) -> AsyncIterator[bytes]:
    while block := await sync_to_async(_next_block)(parts):
        yield block


def _next_block(parts: Iterator[bytes]) -> bytes:
    found = []
    size = 0
    for part in parts:
        found.append(part)
        size += len(part)
        if size >= _BLOCK_SIZE:
            break
    return b"".join(found)
