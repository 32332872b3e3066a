"""Keys derived from SECRET, one per purpose."""

import hmac


def derive_key(secret: str, purpose: str) -> bytes:
    """Return 32 bytes: HKDF-SHA256 (RFC 5869) without salt, first block."""
    extracted = hmac.digest(bytes(32), secret.encode(errors="surrogatepass"), "sha256")
    return hmac.digest(extracted, f"litefs_django {purpose}".encode() + b"\x01", "sha256")
