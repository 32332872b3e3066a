"""The findings of litefs_check about the storage, with real servers."""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from litefs_django._litefs.backup.records import Mark, write_mark
from litefs_django._litefs.backup.store import BackupStore
from litefs_django._litefs.diagnosis import backup_checkup
from litefs_django._litefs.peers.certificates import issue
from tests.cluster.backup.object_storage import ObjectStorage, credentials
from tests.cluster.raft.clock import Clocks
from tests.cluster.run.conftest import node, start_nodes
from tests.cluster.run.nodes import DATABASE, SupervisedNode
from tests.machine import SECRET, free_ports, unresponsive_url

__all__ = ["node", "start_nodes"]

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def storage(_object_storage: ObjectStorage) -> ObjectStorage:
    _object_storage.create_bucket("write-only", "s3:PutObject", "s3:*Multipart*", "s3:UploadPart")
    return _object_storage


def check(node: SupervisedNode, url: str, **environment: str) -> tuple[str, str, str]:
    """Run litefs_check with this BACKUP. Return the level, message and hint of its finding."""
    node.litefs["BACKUP"] = url
    node.environment |= {**credentials(), **environment}
    output = node.run_command("litefs_check", "--format", "json").stdout
    (found,) = (each for each in json.loads(output)["findings"] if each["subject"] == "backup")
    assert found["message"].startswith(f'LITEFS["BACKUP"]: {url}') or found["level"] == "ok"
    return found["level"], found["message"], found["hint"]


@pytest.mark.backup
def test_valid_storage(node: SupervisedNode, storage: ObjectStorage) -> None:
    url = storage.url("backup")
    assert check(node, url) == ("ok", f"{url} can be read and written", "")


@pytest.mark.backup
@pytest.mark.parametrize(
    ("bucket", "environment", "message", "hint"),
    [
        ("tests", credentials("nobody"), "cannot list files: the access key is unknown.", "AWS_ACCESS_KEY_ID"),
        ("tests", credentials("admin", "wrong"), "cannot list files: the secret key is wrong.", "AWS_SECRET"),
        ("missing", credentials(), "cannot list files: the bucket does not exist.", "Create it"),
        ("tests", credentials("reader"), "cannot write files: access denied.", "s3:PutObject"),
        ("write-only", credentials("reader"), "cannot delete files: access denied.", "s3:DeleteObject"),
    ],
)
def test_refusals(
    node: SupervisedNode, storage: ObjectStorage, bucket: str, environment: dict[str, str], message: str, hint: str
) -> None:
    level, found, fix = check(node, storage.url("x", bucket=bucket), **environment)
    assert found.endswith(message)
    assert level == ("warning" if "delete" in message else "error")
    assert hint in fix


@pytest.mark.backup
@pytest.mark.parametrize("minutes", [-20, 20])
def test_clock_that_is_off(node: SupervisedNode, storage: ObjectStorage, tmp_path: Path, minutes: int) -> None:
    Clocks([node], tmp_path).move(node, 60 * minutes)
    _, message, hint = check(node, storage.url("x"))
    assert "clock differs from the storage's by more than 15 minutes" in message
    assert "NTP" in hint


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
        server.handle_error = lambda *arguments: None  # type: ignore[method-assign]  # clients reject the certificate
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server.server_port, authority
        finally:
            server.shutdown()
            thread.join()


def test_certificate_of_a_proxy(node: SupervisedNode, tmp_path: Path) -> None:
    with tls_server(tmp_path) as (port, authority):
        url = f"s3://site/x?endpoint=https://127.0.0.1:{port}&forcePathStyle=true"
        _, message, hint = check(node, url)
        assert message.endswith("the authority of the server's certificate is unknown.")
        assert "SSL_CERT_FILE" in hint
        _, message, _ = check(node, url, SSL_CERT_FILE=str(authority))
        assert message.endswith("the server's certificate is not valid.")


@pytest.mark.slow
def test_no_server(node: SupervisedNode) -> None:
    url = "s3://site/x?endpoint=http://127.0.0.1:{}&forcePathStyle=true"
    assert check(node, url.format(free_ports(1)[0]))[1].endswith("cannot list files: connection refused.")
    with unresponsive_url() as address:
        assert check(node, url.format(address.rpartition(":")[2]))[1].endswith(
            f" did not respond within {backup_checkup._TIMEOUT:g} s."
        )


def test_directories(node: SupervisedNode, tmp_path: Path) -> None:
    directory = tmp_path / "backup"
    level, message, hint = check(node, f"file://{directory}")
    assert (level, message.endswith("does not exist, so litefs_run will create it.")) == ("warning", True)
    assert "mount that disk" in hint
    (tmp_path / "file").touch()
    assert check(node, f"file://{tmp_path}/file/backup")[0] == "error"
    directory.mkdir()
    assert check(node, f"file://{directory}")[0] == "ok"
    assert not list(directory.iterdir())


def test_backup_of_another_cluster(node: SupervisedNode, tmp_path: Path) -> None:
    url = f"file://{tmp_path}/backup"
    write_mark(BackupStore(f"{url}/{DATABASE}"), Mark(node="web9", cluster="LFSC0000000000000009", token="token"))
    assert check(node, url)[0] == "warning"
    node.data.mkdir(parents=True)
    (node.data / "clusterid").write_text("LFSC0000000000000001\n")
    level, message, hint = check(node, url)
    assert level == "error"
    assert "cluster LFSC0000000000000009 (web9), and this node belongs to LFSC0000000000000001." in message
    assert "another URL" in hint
