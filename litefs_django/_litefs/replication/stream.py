"""Finds transactions in the data that a primary's LiteFS sends to a replica's.

The data is HTTP/2 without TLS (RFC 9113). The body of a response consists of LiteFS's frames, and a transaction is an
LTX file in chunks (LiteFS v0.5.14: client.go, internal/chunk; ltx v0.3: Header, Trailer).
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Protocol

from litefs_django._litefs.databases.positions import Position

_HEADER = 9  # bytes: length (3), type, flags, stream (4)
_DATA = 0  # type of a frame
# LiteFS reads one response at a time. If it cancels one, the data in this direction does not show that.
_MAX_BODIES = 4

# Yields the number of bytes that it needs next.
_Reader = Generator[int, bytes, None]


class ResponseObserver(Protocol):
    """Observes one response."""

    def on_begin(self, database: str, txid: int) -> None:
        """Called when a part of the transaction with this last TXID has arrived."""

    def on_transaction(self, database: str, position: Position) -> None:
        """Called when the whole transaction has arrived. `position` is the database's after it."""

    def on_ready(self) -> None:
        """Called once the replica has been sent everything that the primary had when it connected."""


class StreamParser:
    """The data of one connection. Call `feed` with each part of it. `observe` is called for each response."""

    def __init__(self, observe: Callable[[], ResponseObserver]) -> None:
        self._observe = observe
        self._bodies: dict[int, _Body] = {}
        self._header = bytearray()
        self._left = 0  # bytes of the current frame
        self._body: _Body | None = None

    def feed(self, data: bytes) -> None:
        at = 0
        while at < len(data):
            if self._left:
                part = data[at : at + self._left]
                self._left -= len(part)
                if self._body is not None:
                    self._body.feed(part)
            else:
                part = data[at : at + _HEADER - len(self._header)]
                self._header += part
                if len(self._header) == _HEADER:
                    self._begin_frame()
            at += len(part)

    def _begin_frame(self) -> None:
        header = self._header
        self._left = int.from_bytes(header[:3])
        self._body = None
        if header[3] == _DATA:
            stream = int.from_bytes(header[5:])
            if stream not in self._bodies:
                self._bodies[stream] = _Body(self._observe())
                if len(self._bodies) > _MAX_BODIES:
                    del self._bodies[next(iter(self._bodies))]
            self._body = self._bodies[stream]
        header.clear()


class _Body:
    """The body of one response. The rest of one without LiteFS's frames is ignored."""

    def __init__(self, observer: ResponseObserver) -> None:
        self._observer = observer
        self._buffer = bytearray()
        self._reader: _Reader | None = self._read()
        self._needs = next(self._reader)

    def feed(self, data: bytes) -> None:
        buffer, at = self._buffer, 0
        buffer += data
        while self._reader is not None and len(buffer) - at >= self._needs:
            part = bytes(buffer[at : at + self._needs])
            at += len(part)
            try:
                self._needs = self._reader.send(part)
            except (StopIteration, UnicodeDecodeError):
                self._reader = None
        if self._reader is None:
            buffer.clear()
        else:
            del buffer[:at]

    def _read(self) -> _Reader:
        while True:
            match int.from_bytes((yield 4)):
                case 1:  # a transaction
                    yield 8
                    name = (yield int.from_bytes((yield 4))).decode()
                    yield from self._read_transaction(name)
                case 2:  # ready
                    self._observer.on_ready()
                case 3:  # the end
                    pass
                case 4 | 5:  # a deleted database, or the lease for this node
                    yield int.from_bytes((yield 4))
                case 6:  # the transactions that LiteFS has backed up
                    yield 8
                    yield int.from_bytes((yield 4))
                case 7:  # a heartbeat
                    yield 8
                case _:
                    return

    def _read_transaction(self, database: str) -> _Reader:
        head = tail = b""
        while size := int.from_bytes((yield 2)):
            part = yield size
            tail = (tail + part[-16:])[-16:]
            if len(head) < 32:
                head = (head + part)[:32]
                if len(head) == 32:
                    self._observer.on_begin(database, int.from_bytes(head[24:]))
        self._observer.on_transaction(database, Position(int.from_bytes(head[24:]), tail[:8].hex()))
