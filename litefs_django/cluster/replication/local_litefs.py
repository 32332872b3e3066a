"""The relay's connections to the LiteFS of its own node."""

import asyncio
from contextlib import suppress

from litefs_django.cluster.replication.connection import Connection, connect, pump

# Requests that LiteFS answers on any node. Only GET /info can be followed by another one on its connection.
API_REQUESTS = {b"GET /info", b"GET /debug/vars", b"GET /metrics"}
# Seconds that such a connection waits for the next request.
_API_IDLE = 10.0
_END_OF_HEAD = b"\r\n\r\n"


class LocalLiteFS:
    """The LiteFS at `address`. It counts as hanging after `silence` seconds without a response."""

    def __init__(self, address: tuple[str, int], silence: float) -> None:
        self._address = address
        self._silence = silence

    async def connect(self) -> Connection:
        return await connect(*self._address)

    async def serve_api(self, peer: Connection) -> None:
        """Forward another node's request to LiteFS, if it is one of API_REQUESTS."""
        async with asyncio.timeout(self._silence):
            head = await peer.reader.readuntil(_END_OF_HEAD)
        while head.startswith(b"GET /info HTTP/1.1\r\n") and b"\r\nConnection: keep-alive\r\n" in head:
            peer.writer.write(await self._read_info())
            async with asyncio.timeout(_API_IDLE):
                await peer.writer.drain()
                head = await peer.reader.readuntil(_END_OF_HEAD)
        request = head.partition(b" HTTP/1.1\r\n")[0]
        if request not in API_REQUESTS:
            return
        async with asyncio.timeout(self._silence):
            # Drop the other headers. LiteFS accepts a bare line feed as a line end, so they could hide another request.
            litefs = await self._request(request)
        with litefs:
            async with asyncio.timeout(self._silence):
                await pump(litefs.reader, peer.writer)
                await peer.finish()

    async def _request(self, request: bytes) -> Connection:
        """Send a request like b"GET /info". Return the connection."""
        litefs = await self.connect()
        litefs.writer.write(request + b" HTTP/1.1\r\nHost: litefs\r\nConnection: close\r\n\r\n")
        return litefs

    async def _read_info(self) -> bytes:
        """Return the response to GET /info, for a connection that stays open. Raise OSError or EOFError."""
        async with asyncio.timeout(self._silence):
            with await self._request(b"GET /info") as litefs:
                head = await litefs.reader.readuntil(_END_OF_HEAD)
                body = await litefs.reader.read()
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
                async with asyncio.timeout(self._silence / 2):
                    with await self._request(b"GET /info") as litefs:
                        await litefs.reader.readexactly(1)
            except OSError, EOFError:
                # Data may have arrived during the request.
                async with asyncio.timeout(0):
                    return await reader.read(size)
