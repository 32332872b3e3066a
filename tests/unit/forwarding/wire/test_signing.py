import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.cluster.peers.keys import derive_key
from litefs_django.forwarding.wire import signing
from litefs_django.forwarding.wire.signing import WINDOW, Hop, SignatureError, SignedParts, Signer, expiry

SECRET = "a secret of the cluster that is long enough"
OTHER = "another secret that is just as long as that one"
NOW = 1_800_000_000.0
HOP = Hop(
    source="web2", target="web1", scheme="https", client="203.0.113.7", digest="ab12", issued=NOW, until=expiry(NOW, 0)
)
REQUEST = SignedParts(method="POST", target="/a/b?c=d", host="www.example.com", headers=[("cookie", "a=b"), ("x", "1")])
SIGNER = Signer([SECRET])

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=30)
times = st.floats(0, 1e10)
hops = st.builds(
    Hop, source=texts, target=texts, scheme=texts, client=texts, digest=texts, issued=times, until=times, nonce=texts
)
headers = st.lists(st.tuples(texts, texts), max_size=3)
requests = st.builds(SignedParts, method=texts, target=texts, host=texts, headers=headers)


def refused(value: str, request: SignedParts = REQUEST, signer: Signer = SIGNER) -> str:
    with pytest.raises(SignatureError) as error:
        signer.verify(value, request)
    assert SECRET not in str(error.value)
    return str(error.value)


@given(hops, requests)
def test_round_trip(hop: Hop, request: SignedParts) -> None:
    assert SIGNER.verify(SIGNER.sign(hop, request), request) == hop


@pytest.mark.parametrize(
    "changes",
    [
        {"method": "GET"},
        {"target": "/a/b?c=e"},
        {"target": "/a/b"},
        {"target": "/a/%62?c=d"},
        {"host": "evil.example"},
        # The concatenated parts are the same.
        {"method": "POST/a/b?c=d", "target": ""},
        {"headers": [("cookie", "a=b")]},
        {"headers": [("cookie", "a=b"), ("x", "2")]},
        {"headers": [("cookie", "a=b"), ("x", "1"), ("y", "")]},
    ],
)
def test_changed_request(changes: dict[str, Any]) -> None:
    assert refused(SIGNER.sign(HOP, REQUEST), replace(REQUEST, **changes)) == (
        "the signature does not match the request"
    )


@pytest.mark.parametrize("field", range(len(Hop.__slots__)))
def test_forged_payload(field: int) -> None:
    """The signature covers all fields of Hop."""
    head, _, mac = SIGNER.sign(HOP, REQUEST).partition(".")
    payload = json.loads(urlsafe_b64decode(head + "=" * (-len(head) % 4)))
    payload[field] = payload[field] + 60 if isinstance(payload[field], float) else "203.0.113.99"
    forged = urlsafe_b64encode(json.dumps(payload).encode()).decode().rstrip("=")
    refused(f"{forged}.{mac}")


@given(st.integers(0, 300), st.integers(1, 255))
def test_changed_byte(position: int, change: int) -> None:
    value = SIGNER.sign(HOP, REQUEST)
    position %= len(value)
    refused(value[:position] + chr(ord(value[position]) ^ change) + value[position + 1 :])


@given(st.integers(0, 300))
def test_truncated(length: int) -> None:
    value = SIGNER.sign(HOP, REQUEST)
    refused(value[: length % len(value)])


@given(st.text(max_size=200))
def test_random_text(value: str) -> None:
    refused(value)


@pytest.mark.parametrize("value", ["", ".", "a.b", "=.=", "e30.e30", "\x00", "ä.ä", "," * 50, "a" * 5000])
def test_malformed(value: str) -> None:
    refused(value)


def test_repeated_header() -> None:
    """WSGI servers join repeated headers with a comma."""
    value = SIGNER.sign(HOP, REQUEST)
    refused(f"{value},{value}")


def test_format_has_not_changed() -> None:
    """Other releases with this version of forwarding verify these values."""
    hop = SIGNER.sign(replace(HOP, nonce="n1"), REQUEST)
    assert hop == (
        "WyJ3ZWIyIiwgIndlYjEiLCAiaHR0cHMiLCAiMjAzLjAuMTEzLjciLCAiYWIxMiIsIDE4MDAwMDAwMDAuMCwgMTgwMDAwMDAxMC4wLCAibjEiXQ"
        ".oeR0xR5Ue2okSCqG3-1ssOy8pW3k-WHCihlsjeqWXvY"
    )
    assert SIGNER.sign_refusal(hop) == "L_ZNYOS4dhplb_TzjvaaC5OP-SqbQGYDbbuPDGtbA8w"
    assert SIGNER.decrypt("v8d1sDt5Ny9WzSQe.Zk7vXilnlrk1sifTLadrXOQ9aso", hop) == b"data"


def test_window() -> None:
    assert all(HOP.is_valid_at(now) for now in (NOW - WINDOW, NOW, NOW + WINDOW))
    assert not any(HOP.is_valid_at(now) for now in (NOW - WINDOW - 0.1, NOW + WINDOW + 0.1))


def test_large_body_extends_window() -> None:
    """The node receives the whole body first, which takes time on a slow connection."""
    assert expiry(NOW, 1 << 20) == NOW + WINDOW + 16


def test_secret_rotation() -> None:
    both = Signer([OTHER, SECRET])
    assert both.verify(SIGNER.sign(HOP, REQUEST), REQUEST) == HOP
    assert Signer([OTHER]).verify(both.sign(HOP, REQUEST), REQUEST) == HOP
    refused(both.sign(HOP, REQUEST))
    assert both.is_refusal(SIGNER.sign_refusal("x"), "x")


def test_refusals() -> None:
    hop, other = SIGNER.sign(HOP, REQUEST), SIGNER.sign(replace(HOP, nonce="other"), REQUEST)
    refusal = SIGNER.sign_refusal(hop)
    assert SIGNER.is_refusal(refusal, hop)
    assert not SIGNER.is_refusal(refusal, other)
    assert not Signer([OTHER]).is_refusal(refusal, hop)
    for wrong in ("", refusal[:-1], f"{refusal}a", hop.partition(".")[2], "ä"):
        assert not SIGNER.is_refusal(wrong, hop)


def test_a_nonce_is_never_repeated() -> None:
    first, second = (SIGNER.encrypt(b"data", "hop").partition(".")[0] for _ in range(2))
    assert first != second


def test_another_version_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signing, "_LABEL", "forwarding 0")
    other = Signer([SECRET])
    hop = other.sign(HOP, REQUEST)
    refused(hop)
    assert not SIGNER.is_refusal(other.sign_refusal(hop), hop)
    with pytest.raises(SignatureError):
        SIGNER.decrypt(other.encrypt(b"data", hop), hop)


def test_key_derivation_is_hkdf() -> None:
    """Extract and expand (RFC 5869)."""
    import hashlib
    import hmac

    extracted = hmac.new(b"\0" * 32, b"s", hashlib.sha256).digest()
    info = b"litefs_django a purpose"
    assert derive_key("s", "a purpose") == hmac.new(extracted, info + b"\x01", hashlib.sha256).digest()
