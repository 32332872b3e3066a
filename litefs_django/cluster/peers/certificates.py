"""TLS certificates of the nodes, issued at each start of litefs_run.

Each SECRET is a certificate authority whose key is derived from it, so nodes need not exchange files. Certificates
never expire: a wrong clock must not stop the replication. To revoke them, change the secret.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import lru_cache

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from litefs_django.cluster.peers.keys import derive_key
from litefs_django.system.mutual_tls import NODE_URN, Identity

# "No well-defined expiration date": RFC 5280, 4.1.2.5.
_VALIDITY = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
_SIGNS_CERTIFICATES = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)


@lru_cache(maxsize=4)
def issue(name: str, secrets: Sequence[str]) -> Identity:
    """Return an identity for node `name`, signed with the first secret. It trusts certificates of all secrets."""
    authorities = [Authority(secret) for secret in secrets]
    trusted = "".join(authority.certificate.public_bytes(Encoding.PEM).decode() for authority in authorities)
    tokens = " ".join(derive_key(secret, "relay token 1").hex() for secret in secrets)
    return Identity(name=name, key_and_certificate=authorities[0].issue(name), authorities=trusted, tokens=tokens)


@lru_cache(maxsize=4)
def issue_for_https(name: str, secrets: Sequence[str], *hosts: str) -> Identity:
    """Return an identity for requests between nodes, and for a server with these host names. Relays reject it."""
    authorities = [Authority(derive_key(secret, "https 1").hex()) for secret in secrets]
    trusted = "".join(authority.certificate.public_bytes(Encoding.PEM).decode() for authority in authorities)
    return Identity(name=name, key_and_certificate=authorities[0].issue(name, *hosts), authorities=trusted, tokens="")


class Authority:
    """The certificate authority of a secret. `validity` (first and last moment) applies to all its certificates."""

    def __init__(self, secret: str, validity: tuple[datetime, datetime] = _VALIDITY) -> None:
        self._key = Ed25519PrivateKey.from_private_bytes(derive_key(secret, "relay 1"))
        self._validity = validity
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "litefs_django")])
        self.certificate = (
            self._builder(self._key)
            .subject_name(self._name)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_SIGNS_CERTIFICATES, critical=True)  # required by Python's default context
            .sign(self._key, None)
        )

    def issue(self, name: str, *hosts: str) -> str:
        """Return a new private key and its certificate for node `name`, as PEM."""
        key = Ed25519PrivateKey.generate()
        node = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(NODE_URN + name), *map(x509.DNSName, hosts)])
        certificate = (
            self._builder(key)
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(node, critical=False)
            .sign(self._key, None)
        )
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return (private + certificate.public_bytes(Encoding.PEM)).decode()

    def _builder(self, key: Ed25519PrivateKey) -> x509.CertificateBuilder:
        first, last = self._validity
        return (
            x509.CertificateBuilder()
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(first)
            .not_valid_after(last)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            # All authorities have the same name, so certificates identify theirs by its key.
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
