"""Certificates derived from SECRET, and mutual TLS with them.

With relays: tests/unit/cluster/replication/test_relay.py.
"""

import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict

import pytest

from litefs_django.cluster.peers.certificates import issue
from litefs_django.system.mutual_tls import API, CONTROL, REPLICATION, peer_name
from tests.support.machine import SECRET

OTHER_SECRET = "of another cluster, and long enough too"


def handshake(client: ssl.SSLContext, server: ssl.SSLContext) -> tuple[str | None, str | None, str | None]:
    """Return the client's and the server's name as their peers see them, and the protocol. Raise OSError if refused."""
    ends = socket.socketpair()
    with ends[0], ends[1], ThreadPoolExecutor(1) as pool:
        for end in ends:
            end.settimeout(10)

        def serve() -> str | None:
            with server.wrap_socket(ends[1], server_side=True) as connection:
                found = peer_name(connection)
                connection.sendall(b"x")
                return found

        serving = pool.submit(serve)
        with client.wrap_socket(ends[0]) as connection:
            # In TLS 1.3 a refused client gets its error on the first read.
            connection.recv(1)
            return serving.result(), peer_name(connection), connection.selected_alpn_protocol()


@pytest.mark.parametrize("protocol", [REPLICATION, API, CONTROL])
def test_nodes_with_the_same_secret_see_each_others_name(protocol: str) -> None:
    one, other = issue("web1", (SECRET,)), issue("web-2.example", (SECRET,))
    assert handshake(one.client_context(protocol), other.server_context()) == ("web1", "web-2.example", protocol)


def test_first_secret_signs_and_all_are_trusted() -> None:
    old, both, new = (issue("web1", secrets) for secrets in ((SECRET,), (OTHER_SECRET, SECRET), (OTHER_SECRET,)))
    assert both.authorities.count("BEGIN CERTIFICATE") == 2
    assert handshake(both.client_context(API), new.server_context())[0] == "web1"
    assert handshake(new.client_context(API), both.server_context())[0] == "web1"
    assert handshake(old.client_context(API), issue("web2", (SECRET, OTHER_SECRET)).server_context())[0] == "web1"
    for client, server in ((old, new), (new, old), (both, old)):
        with pytest.raises(OSError, match=r"(?i)verify failed|alert|reset|EOF|unknown"):
            handshake(client.client_context(API), server.server_context())


def test_unknown_protocol() -> None:
    client = issue("web1", (SECRET,)).client_context("something-else/1")
    assert handshake(client, issue("web2", (SECRET,)).server_context()) == (None, None, None)


def test_each_start_has_its_own_key_under_the_same_authority() -> None:
    identities = [issue.__wrapped__("web1", (SECRET,)) for _ in range(2)]
    first, second = identities
    assert first.key_and_certificate != second.key_and_certificate
    assert handshake(first.client_context(API), second.server_context())[0] == "web1"
    assert issue("web1", (SECRET,)) is issue("web1", (SECRET,)), "issued once per process"


def test_requires_tls_1_3() -> None:
    identity = issue("web1", (SECRET,))
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(OSError, match=r"(?i)protocol version|alert"):
        handshake(client, identity.server_context())


def test_repr_hides_the_private_key() -> None:
    assert "PRIVATE KEY" in issue("web1", (SECRET,)).key_and_certificate
    assert "PRIVATE KEY" not in repr(issue("web1", (SECRET,)))


def test_using_an_identity_does_not_import_cryptography() -> None:
    """The supervisor must stay small."""
    identity = issue("web1", (SECRET,))
    code = (
        "import sys; from litefs_django.system.mutual_tls import Identity, API\n"
        f"identity = Identity(**{asdict(identity)!r})\n"
        "identity.client_context(API), identity.server_context()\n"
        "print('cryptography' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "False\n"
