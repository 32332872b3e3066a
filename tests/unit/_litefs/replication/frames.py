"""The data that a primary's LiteFS sends to a replica's, made by hand."""

from __future__ import annotations


def frame(stream: int, data: bytes, kind: int = 0) -> bytes:
    """Return an HTTP/2 frame."""
    return len(data).to_bytes(3) + bytes([kind, 0]) + stream.to_bytes(4) + data


def transaction(database: str, txid: int, checksum: str, size: int = 100_000) -> bytes:
    """Return LiteFS's frame with an LTX file in chunks."""
    file = b"LTX1" + bytes(20) + txid.to_bytes(8) + bytes(size) + bytes.fromhex(checksum) + bytes(8)
    chunks = [file[at : at + 32768] for at in range(0, len(file), 32768)]
    name = database.encode()
    head = (1).to_bytes(4) + bytes(8) + len(name).to_bytes(4) + name
    return head + b"".join(len(chunk).to_bytes(2) + chunk for chunk in chunks) + bytes(2)


READY, HEARTBEAT = (2).to_bytes(4), (7).to_bytes(4) + bytes(8)
HANDOFF = (5).to_bytes(4) + (2).to_bytes(4) + b"id"
