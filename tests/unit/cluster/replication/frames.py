"""The data that a primary's LiteFS sends to a replica's, made by hand."""


def frame(stream: int, data: bytes, kind: int = 0) -> bytes:
    """Return an HTTP/2 frame."""
    return len(data).to_bytes(3) + bytes([kind, 0]) + stream.to_bytes(4) + data


def ltx(txid: int, checksum: str, size: int = 100_000) -> bytes:
    """Return the file of one transaction that changes no checksum. The first one is a snapshot."""
    head = b"LTX1" + bytes(12) + 2 * txid.to_bytes(8) + bytes(8) + bytes.fromhex(checksum)
    return head + bytes(size) + bytes.fromhex(checksum) + bytes(8)


def missing(database: str) -> bytes:
    """Return LiteFS's frame for a database that only the replica has."""
    return (4).to_bytes(4) + len(database).to_bytes(4) + database.encode()


def transaction(database: str, txid: int, checksum: str, size: int = 100_000) -> bytes:
    """Return LiteFS's frame with an LTX file in chunks."""
    file = ltx(txid, checksum, size)
    chunks = [file[at : at + 32768] for at in range(0, len(file), 32768)]
    name = database.encode()
    head = (1).to_bytes(4) + bytes(8) + len(name).to_bytes(4) + name
    return head + b"".join(len(chunk).to_bytes(2) + chunk for chunk in chunks) + bytes(2)


READY, HEARTBEAT = (2).to_bytes(4), (7).to_bytes(4) + bytes(8)
HANDOFF = (5).to_bytes(4) + (2).to_bytes(4) + b"id"
