"""Finds transactions in the data that a primary's LiteFS sends to a replica's.

The data is HTTP/2 without TLS (RFC 9113). The body of a response consists of LiteFS's frames, and a transaction is an
LTX file in chunks (LiteFS v0.5.14: client.go, internal/chunk; ltx v0.3: Header, Trailer).
"""

from collections.abc import Callable, Generator

from litefs_django.litefs.positions import Position

_HEADER = 9  # bytes: length (3), type, flags, stream (4)
_DATA = 0  # type of a frame
# LiteFS reads one response at a time. If it cancels one, the data in this direction does not show that.
_MAX_BODIES = 4

# The types of LiteFS's frames.
_TRANSACTION = 1
_READY = 2
_END = 3
_MISSING_DATABASE = 4
_HANDOFF = 5
_BACKED_UP = 6
_HEARTBEAT = 7

# The first bytes of an LTX file end with its last TXID. Its trailer begins with the database's checksum.
_LTX_HEAD = 32
_FIRST_TXID = slice(16, 24)
_LAST_TXID = slice(24, 32)
_LTX_TRAILER = 16
_CHECKSUM = slice(0, 8)

# Bytes that LiteFS lets a primary send ahead (Go's HTTP/2 client). While it waits for readers, it reads nothing.
WINDOW = 4 << 20

# Yields the number of bytes that it needs next.
_Reader = Generator[int, bytes]


class ResponseObserver:
    """Observes one response. Subclasses override the methods that they need."""

    def on_begin(self, database: str, txid: int) -> None:
        """Called when a part of the transaction with this last TXID has arrived."""

    def on_transaction(self, database: str, position: Position, content: bytes | None) -> None:
        """Called when the whole transaction has arrived. `position` is the database's after it.

        `content` is the LTX file. It is None for a snapshot, and for a file that is larger than WINDOW.
        """

    def on_missing(self, database: str) -> None:
        """Called for a database that the replica has, and the primary lacks."""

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
                    oldest = next(iter(self._bodies))
                    del self._bodies[oldest]
            self._body = self._bodies[stream]
        header.clear()


class FirstFrame(ResponseObserver):
    """Observes a connection, and calls `on_stream` once it turns out to carry a stream. It ignores all later data."""

    def __init__(self, on_stream: Callable[[], None]) -> None:
        self._on_stream = on_stream
        self._parser: StreamParser | None = StreamParser(lambda: self)

    def feed(self, data: bytes) -> None:
        if self._parser is not None:
            self._parser.feed(data)

    def on_ready(self) -> None:
        if self._parser is not None:
            self._parser = None
            self._on_stream()

    def on_begin(self, database: str, txid: int) -> None:
        self.on_ready()

    def close(self) -> None:
        pass


class _Body:
    """The body of one response. The rest of one without LiteFS's frames is ignored."""

    def __init__(self, observer: ResponseObserver) -> None:
        self._observer = observer
        self._buffer = bytearray()
        self._reader: _Reader | None = self._read()
        self._needs = next(self._reader)

    def feed(self, data: bytes) -> None:
        buffer = self._buffer
        at = 0
        buffer += data
        while self._reader is not None and len(buffer) - at >= self._needs:
            part = bytes(buffer[at : at + self._needs])
            at += len(part)
            try:
                self._needs = self._reader.send(part)
            except StopIteration, UnicodeDecodeError:
                self._reader = None
        if self._reader is None:
            buffer.clear()
        else:
            del buffer[:at]

    def _read(self) -> _Reader:
        """Parse LiteFS's frames. `yield N` reads N bytes."""
        while True:
            frame_type = int.from_bytes((yield 4))
            if frame_type == _TRANSACTION:
                yield 8  # the size of the file, which its chunks show, too
                name = yield from _read_text()
                yield from self._read_transaction(name.decode())
            elif frame_type == _READY:
                self._observer.on_ready()
            elif frame_type == _MISSING_DATABASE:
                name = yield from _read_text()
                self._observer.on_missing(name.decode())
            elif frame_type == _HANDOFF:
                yield from _read_text()  # the lease's session
            elif frame_type == _BACKED_UP:
                yield 8  # the last TXID in LiteFS's own backup
                yield from _read_text()  # the database
            elif frame_type == _HEARTBEAT:
                yield 8  # the primary's time
            elif frame_type != _END:
                return

    def _read_transaction(self, database: str) -> _Reader:
        """Read the chunks of an LTX file. An empty chunk ends it."""
        head = b""
        tail = b""
        parts: list[bytes] = []
        total = 0
        # Each chunk follows its size. The head and the trailer can span several chunks.
        while size := int.from_bytes((yield 2)):
            part = yield size
            total += size
            if total <= WINDOW:
                parts.append(part)
            tail = (tail + part[-_LTX_TRAILER:])[-_LTX_TRAILER:]
            if len(head) < _LTX_HEAD:
                head = (head + part)[:_LTX_HEAD]
                if len(head) == _LTX_HEAD:
                    self._observer.on_begin(database, int.from_bytes(head[_LAST_TXID]))
        position = Position(int.from_bytes(head[_LAST_TXID]), tail[_CHECKSUM].hex())
        is_snapshot = int.from_bytes(head[_FIRST_TXID]) == 1
        content = None if is_snapshot or total > WINDOW else b"".join(parts)
        self._observer.on_transaction(database, position, content)


def _read_text() -> Generator[int, bytes, bytes]:
    """Read a text, which follows its length."""
    length = int.from_bytes((yield 4))
    return (yield length)
