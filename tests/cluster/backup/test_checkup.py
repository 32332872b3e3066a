"""The findings of litefs_check about the storage, without an S3 server."""

import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from litefs_django.backup.records import BackupManifest, write_manifest
from litefs_django.backup.store import BackupStore
from litefs_django.cluster.peers.certificates import issue
from litefs_django.diagnosis import backup_checkup
from tests.support.backups import backup_finding
from tests.support.fixtures import MakeCluster
from tests.support.machine import SECRET, unresponsive_url
from tests.support.node import DATABASE, Node

NO_RESPONSE = f" did not respond within {backup_checkup._TIMEOUT:g} s."


@pytest.fixture
def node(make_cluster: MakeCluster) -> Node:
    return make_cluster(1, election="static").primary


@contextmanager
def tls_server(directory: Path) -> Iterator[tuple[int, Path]]:
    """Run a server whose certificate is for another name. Yield its port and the certificate of its authority."""
    identity = issue("node1", (SECRET,))
    certificate, authority = directory / "server.pem", directory / "authority.pem"
    certificate.write_text(identity.key_and_certificate)
    authority.write_text(identity.authorities)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    with ThreadingHTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        server.handle_error = lambda *arguments: None  # clients reject the certificate
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server.server_port, authority
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.exhaustive
def test_certificate_of_a_proxy(node: Node, tmp_path: Path) -> None:
    with tls_server(tmp_path) as (port, authority):
        url = f"s3://site/x?endpoint=https://127.0.0.1:{port}&forcePathStyle=true"
        _, message, hint = backup_finding(node, url)
        assert message.endswith("the authority of the server's certificate is unknown.")
        assert "SSL_CERT_FILE" in hint
        _, message, _ = backup_finding(node, url, SSL_CERT_FILE=str(authority))
        assert message.endswith("the server's certificate is not valid.")


@pytest.mark.slow
def test_no_server(node: Node) -> None:
    url = "s3://site/x?endpoint=http://127.0.0.1:{}&forcePathStyle=true"
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        _, message, _ = backup_finding(node, url.format(closed.getsockname()[1]))
    assert message.endswith("cannot list files: connection refused.")
    with unresponsive_url() as address:
        level, message, hint = backup_finding(node, url.format(address.rpartition(":")[2]))
    assert level == "error"
    # The client's timeout for connecting equals that of the check, so either can expire first.
    assert message.endswith((NO_RESPONSE, "cannot list files: cannot connect."))
    assert "firewall" in hint


@pytest.mark.exhaustive
def test_server_that_never_responds(node: Node) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"s3://site/x?endpoint=http://127.0.0.1:{listener.getsockname()[1]}&forcePathStyle=true"
        level, message, _ = backup_finding(node, url)
    assert level == "error"
    assert message.endswith(NO_RESPONSE)


def test_directories(node: Node, tmp_path: Path) -> None:
    directory = tmp_path / "backup"
    level, message, hint = backup_finding(node, f"file://{directory}")
    assert (level, message.endswith("does not exist, so litefs_run will create it.")) == ("warning", True)
    assert "mount that disk" in hint
    (tmp_path / "file").touch()
    assert backup_finding(node, f"file://{tmp_path}/file/backup")[0] == "error"
    directory.mkdir()
    assert backup_finding(node, f"file://{directory}")[0] == "ok"
    assert not list(directory.iterdir())


@pytest.mark.exhaustive
def test_backup_of_another_cluster(node: Node, tmp_path: Path) -> None:
    url = f"file://{tmp_path}/backup"
    write_manifest(
        BackupStore(f"{url}/{DATABASE}"), BackupManifest(node="web9", cluster="LFSC0000000000000009", token="token")
    )
    assert backup_finding(node, url)[0] == "warning"
    node.data.mkdir(parents=True)
    (node.data / "clusterid").write_text("LFSC0000000000000001\n")
    level, message, hint = backup_finding(node, url)
    assert level == "error"
    assert "cluster LFSC0000000000000009 (web9), and this node belongs to LFSC0000000000000001." in message
    assert "another URL" in hint
