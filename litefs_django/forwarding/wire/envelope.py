"""The envelope: the request that the first node has received, in headers that only nodes can read.

Between the nodes, libraries and proxies add, drop, merge and change headers, and servers differ in how they show paths
and headers. So the primary takes all but the method and the body from the envelope, and ignores other headers. They are
still sent for WSGI and ASGI middleware around Django.

The envelope is encrypted, because monitoring libraries report unknown headers, but not cookies and passwords.

Servers limit the length of all headers: uvicorn to 16 KB, uWSGI to 4 KB. So the envelope contains only the length and
a digest of long values, such as cookies and tokens, unless something between the two nodes changes them.
"""

import hashlib
import json
import zlib
from typing import Any

from litefs_django.forwarding.wire.headers import MAX_VALUE_LENGTH, Headers
from litefs_django.forwarding.wire.signing import SignedParts, Signer

ENVELOPE = "Litefs-Django-Envelope"

# Characters. A longer value is replaced by its length and digest, which are shorter.
_LONG = 64
# zlib's `wbits` for a stream without header and checksum, and with small buffers, which are faster to create.
_RAW = -10


class ChangedInTransit(Exception):
    """A long value that was received does not begin with the one that the first node has received."""


def seal(signer: Signer, hop: str, parts: SignedParts, *, is_whole: bool = False) -> Headers:
    """Return the headers to send with this value of HOP. `is_whole` means that they contain long values, too."""

    def shortened(value: str) -> Any:
        # Servers differ in how they show characters beyond ASCII, so a digest of those might not match.
        if is_whole or len(value) <= _LONG or not value.isascii():
            return value
        return [len(value), _digest(value)]

    headers = [(name, shortened(value)) for name, value in parts.headers]
    content = {
        "target": shortened(parts.target),
        "host": parts.host,
        "headers": headers,
        "variables": parts.variables,
    }
    serialized = json.dumps(content, separators=(",", ":")).encode()
    sealed = signer.encrypt(_compress(serialized), hop)
    starts = range(0, len(sealed), MAX_VALUE_LENGTH)
    return [(ENVELOPE, sealed[start : start + MAX_VALUE_LENGTH]) for start in starts]


def unseal(signer: Signer, hop: str, envelope: str, received: SignedParts) -> SignedParts:
    """Return the parts that an envelope contains, with the long values that were received.

    Raise SignatureError, or ChangedInTransit if everything else is valid.
    """
    # Servers join repeated headers with a comma, some of them also with a space.
    sealed = envelope.replace(",", "").replace(" ", "")
    compressed = signer.decrypt(sealed, hop)
    content = json.loads(zlib.decompress(compressed, _RAW).decode())
    headers = dict(received.headers)
    return SignedParts(
        method=received.method,
        target=_original(content["target"], received.target),
        host=content["host"],
        headers=[(name, _original(value, headers.get(name, ""))) for name, value in content["headers"]],
        variables=content["variables"],
    )


def _original(sealed: Any, received: str) -> str:
    """Return the value that the first node has received, without what was appended to it on the way."""
    if isinstance(sealed, str):
        return sealed
    length, digest = sealed
    original = received[:length]
    if _digest(original) != digest:
        raise ChangedInTransit
    return original


def _digest(value: str) -> str:
    return hashlib.sha256(value.encode()).hexdigest()[:32]


def _compress(data: bytes) -> bytes:
    """Compress the data by about as much as base64 adds.

    Do not compress repetitions: the length would then reveal secrets.
    """
    compressor = zlib.compressobj(level=1, wbits=_RAW, memLevel=5, strategy=zlib.Z_HUFFMAN_ONLY)
    return compressor.compress(data) + compressor.flush()
