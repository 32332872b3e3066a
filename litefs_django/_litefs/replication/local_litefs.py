"""The relay's connections to the LiteFS of its own node."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from litefs_django._litefs.replication.connection import Connection, connect


class LocalLiteFS:
    """The LiteFS at `address`. It counts as hanging after `silence` seconds without a response."""

    def __init__(self, address: tuple[str, int], silence: float) -> None:
        self._address = address
        self._silence = silence

    async def connect(self) -> Connection:
        return await connect(*self._address)

    async def request(self, request: bytes) -> Connection:
        """Send a request like b"GET /info". Return the connection."""
        litefs = await self.connect()
        litefs.writer.write(request + b" HTTP/1.1\r\nHost: litefs\r\nConnection: close\r\n\r\n")
        return litefs

    async def read_info(self) -> bytes:
        """Return the response to GET /info, for a connection that stays open. Raise OSError or EOFError."""
        async with asyncio.timeout(self._silence):
            litefs = await self.request(b"GET /info")
            try:
                head = await litefs.reader.readuntil(b"\r\n\r\n")
                body = await litefs.reader.read()
            finally:
                litefs.cut()
        return head.replace(b"\r\nConnection: close", b"") + body

    async def read_stream(self, reader: asyncio.StreamReader, size: int) -> bytes:
        """Return the next data of a replication stream. Raise TimeoutError if LiteFS hangs.

        LiteFS sends data every 1.0 s, except before a large transaction: it first verifies the whole LTX file, which
        takes 2 s per GB (http/server.go, streamLTX). Then it still answers other requests.
        """
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._silence / 2):
                    return await reader.read(size)
            try:
                await self._ping()
            except (OSError, EOFError):
                # Data may have arrived during the request.
                async with asyncio.timeout(0):
                    return await reader.read(size)

    async def _ping(self) -> None:
        async with asyncio.timeout(self._silence / 2):
            litefs = await self.request(b"GET /info")
            try:
                await litefs.reader.readexactly(1)
            finally:
                litefs.cut()
