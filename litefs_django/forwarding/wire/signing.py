"""Signatures for requests between nodes.

A hop is the way of a request from the node that received it to the primary. The request carries the header HOP:

    base64url(JSON list of the fields of Hop) "." base64url(HMAC-SHA256)

The HMAC also covers the method, the request target and the headers. The hop contains the SHA-256 of the body. A node
that refuses a request without processing it responds with the header REFUSAL, an HMAC of HOP. Data for the other node
can be encrypted together with HOP:

    base64url(nonce) "." base64url(AES-256-GCM)

Each purpose has its own key (`keys.py`). The keys depend on the version of forwarding, so a node rejects the requests
of another version like forged ones.
"""

from __future__ import annotations

import binascii
import hmac
import json
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING

from litefs_django.cluster.peers.keys import derive_key
from litefs_django.forwarding.wire.headers import Headers

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

HOP = "Litefs-Django-Hop"
REFUSAL = "Litefs-Django-Refusal"
# In each response of the middleware to another node, which so tells it from one of a proxy.
OUTCOME = "Litefs-Django-Outcome"
FINAL = "final"  # the response counts once its whole body has arrived
STREAMED = "streamed"  # it counts at once, because its body is large or a stream

# Seconds. How long a signature is valid, and how much the nodes' clocks may differ.
WINDOW = 10.0
# Seconds that a request may spend in the queue of a busy primary, in addition to WINDOW.
QUEUE_TIME = 30.0
# Bytes per second. A node receives the whole body before it accepts the request.
SLOWEST_TRANSFER = 1 << 16

# Raise the version whenever nodes would misread each other's requests or responses.
_LABEL = "forwarding 4"
_MAX_LENGTH = 2048  # characters of HOP
_NONCE_LENGTH = 12  # bytes
# Between base64 and base64url. The module base64 takes several times as long for these short values.
_TO_URL = bytes.maketrans(b"+/", b"-_")
_FROM_URL = bytes.maketrans(b"-_", b"+/")


class SignatureError(Exception):
    """The signature is invalid. The message is safe to log."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedParts:
    """The protected parts of a forwarded request. `target` is the path with the query string, still quoted.

    `headers` contains each name once, in lower case and sorted. `variables` are other values of the application server,
    by their names in WSGI. The HMAC in HOP covers the method, target, host and headers. It does not cover `variables`,
    which travel in the encrypted and signed envelope (envelope.py).
    """

    method: str
    target: str
    host: str
    headers: Headers = field(repr=False)
    variables: dict[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Hop:
    """The names of the sending and the receiving node, and the scheme and IP address of the client's connection.

    `digest` is the SHA-256 of the body. The signature is valid from `issued` to `until`, in Unix time. `nonce` makes
    each hop unique.
    """

    source: str
    target: str
    scheme: str
    client: str
    digest: str
    issued: float
    until: float
    nonce: str = field(default_factory=lambda: secrets.token_hex(16))

    def is_valid_at(self, now: float) -> bool:
        return self.issued - WINDOW <= now <= self.until


class Signer:
    """Signs with the first secret and accepts all of them."""

    def __init__(self, secrets: Sequence[str]) -> None:
        self._hop_keys = [derive_key(secret, f"{_LABEL} hop") for secret in secrets]
        self._refusal_keys = [derive_key(secret, f"{_LABEL} refusal") for secret in secrets]
        self._data_keys = [derive_key(secret, f"{_LABEL} data") for secret in secrets]

    def sign(self, hop: Hop, parts: SignedParts) -> str:
        """Return the value of HOP."""
        payload = json.dumps([getattr(hop, name) for name in Hop.__slots__]).encode()
        mac = _mac(self._hop_keys[0], payload, parts)
        return f"{_encode(payload)}.{_encode(mac)}"

    def verify(self, value: str, parts: SignedParts) -> Hop:
        """Return the hop that a value of HOP contains. Raise SignatureError.

        The caller must compare the body with `digest`, and call `is_valid_at`.
        """
        if len(value) > _MAX_LENGTH:
            raise SignatureError("the signature is too long")
        payload, mac = _split(value, "the signature")
        if not any(hmac.compare_digest(mac, _mac(key, payload, parts)) for key in self._hop_keys):
            raise SignatureError("the signature does not match the request")
        return _as_hop(payload)

    def read(self, value: str) -> Hop:
        """Return the hop without verification. Call this only after `verify` or `decrypt` has accepted the value."""
        return _as_hop(_decode(value.partition(".")[0]))

    def sign_refusal(self, hop: str) -> str:
        """Return the value of REFUSAL for the request with this value of HOP."""
        return _encode(_mac_of(self._refusal_keys[0], hop.encode()))

    def is_refusal(self, refusal: str, hop: str) -> bool:
        """Return True if the value of REFUSAL is valid for the request with this value of HOP."""
        given = refusal.encode(errors="surrogatepass")
        for key in self._refusal_keys:
            expected = _encode(_mac_of(key, hop.encode()))
            if hmac.compare_digest(given, expected.encode()):
                return True
        return False

    def encrypt(self, data: bytes, hop: str) -> str:
        """Encrypt and authenticate data that is sent with this value of HOP."""
        nonce = secrets.token_bytes(_NONCE_LENGTH)
        encrypted = _cipher(self._data_keys[0], hop).encrypt(nonce, data, None)
        return f"{_encode(nonce)}.{_encode(encrypted)}"

    def decrypt(self, value: str, hop: str) -> bytes:
        """Reverse encrypt(), which also proves that a node has written `hop`. Raise SignatureError."""
        from cryptography.exceptions import InvalidTag

        nonce, encrypted = _split(value, "the encrypted data")
        if len(nonce) == _NONCE_LENGTH:
            for key in self._data_keys:
                with suppress(InvalidTag):  # the sender may have used the next secret
                    return _cipher(key, hop).decrypt(nonce, encrypted, None)
        raise SignatureError("the encrypted data does not match the signature")


def _as_hop(payload: bytes) -> Hop:
    return Hop(**dict(zip(Hop.__slots__, json.loads(payload.decode()), strict=True)))


def _split(value: str, what: str) -> tuple[bytes, bytes]:
    """Return the two parts of the value of a header. Raise SignatureError."""
    first, _, second = value.partition(".")
    try:
        return _decode(first), _decode(second)
    except ValueError:
        raise SignatureError(f"{what} is malformed") from None


def expiry(now: float, length: int) -> float:
    """Return the time until which the signature of a request with a body of this length is valid."""
    return now + WINDOW + length / SLOWEST_TRANSFER


@lru_cache(maxsize=1)
def get_signer(secrets: tuple[str, ...]) -> Signer:
    return Signer(secrets)


def _mac(key: bytes, payload: bytes, parts: SignedParts) -> bytes:
    # JSON delimits the parts, so that characters cannot move from one to the next.
    covered = json.dumps([parts.method, parts.target, parts.host, parts.headers]).encode()
    return _mac_of(key, payload + b"\n" + covered)


def _mac_of(key: bytes, message: bytes) -> bytes:
    mac = _prepared_mac(key).copy()
    mac.update(message)
    return mac.digest()


@lru_cache(maxsize=16)
def _prepared_mac(key: bytes) -> hmac.HMAC:
    """Return an HMAC to copy. hmac.digest() would prepare the algorithm and the key each time, and give up the GIL."""
    return hmac.new(key, digestmod="sha256")


def _cipher(key: bytes, hop: str) -> AESGCM:
    """Return a cipher with a key that belongs to this value of HOP.

    With random nonces, one key may encrypt 2**32 messages (NIST SP 800-38D, 8.3). A busy site sends more in a year.
    """
    # The import takes 6 MB, and most processes never forward a request.
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM(_mac_of(key, hop.encode()))


def _encode(data: bytes) -> str:
    return binascii.b2a_base64(data).translate(_TO_URL, b"=\n").decode()


def _decode(text: str) -> bytes:
    """Reverse _encode(). Raise ValueError if `text` is not exactly what _encode() returns."""
    padding = b"=" * (-len(text) % 4)
    data = binascii.a2b_base64(text.encode("ascii").translate(_FROM_URL) + padding)
    if _encode(data) != text:
        raise ValueError(text)
    return data
