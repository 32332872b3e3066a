"""The backup in imitations of each kind of object storage, and with its errors."""

import random
import threading
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from litefs_django.backup import bucket, owner
from litefs_django.backup.bucket import Bucket
from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import BackupError
from litefs_django.backup.merging import Merger
from litefs_django.backup.store import BackupStore, database_url
from litefs_django.system.errors import SettingsError
from tests.unit.backup.imitations import CREDENTIALS, SERVICES, Imitation, Request, Response, error, without_deletion
from tests.unit.backup.scenario import check, play
from tests.unit.backup.simulation import Node
from tests.unit.backup.transactions import Transactions, restored

PART = 1 << 16


@pytest.fixture(autouse=True)
def credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Imitation]:
    """Files of more than 64 KB are sent in parts."""
    for module in (bucket, owner):
        monkeypatch.setattr(module, "PART_SIZE", PART)
    monkeypatch.setattr(bucket, "_SMALL", PART // 2)
    monkeypatch.setattr(owner, "WRITE_INTERVAL", 0.0)
    with Imitation() as server:
        yield server


@pytest.fixture
def node(server: Imitation, tmp_path: Path) -> Node:
    """A node with a database of several parts, and no backup yet."""
    disk = Transactions(tmp_path / "node/ltx", page_size=4096)
    disk.commit({number: random.randbytes(4096) for number in range(1, 100)}, at=time.time() - 100)
    return Node(tmp_path / "node", BackupStore(database_url(server.backup_url(), "db")), disk)


@pytest.mark.parametrize("name", SERVICES)
@pytest.mark.slow
def test_service(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    service = SERVICES[name]
    if not service.write_interval:
        monkeypatch.setattr(owner, "WRITE_INTERVAL", 0.0)
    deletes = service.rule is not without_deletion
    with Imitation(service) as server:
        (finding,) = check(server.backup_url(), **{} if deletes else {"BACKUP_KEEP": None})
        assert finding.level == "ok", finding
        assert not (deletes and server.files)
        server.refused = 0
        play(BackupStore(database_url(server.backup_url(), "my 100% db")), tmp_path, deletes=deletes)
        assert not server.uploads
        assert server.refused == (name == "Object Lock")  # the first write shows that it needs checksums


@pytest.mark.parametrize("name", ["Garage", "Storj"])
def test_long_listing(name: str) -> None:
    with Imitation(SERVICES[name]) as server:
        for txid in range(2, 3500):
            server.put(f"site/0000/{txid:016x}-{txid:016x}.ltx", b"")
        store = BackupStore(server.backup_url())
        for _ in range(2):
            server.requests.clear()
            assert [file.last for file in store.files(0, 0, 2100, 2200)] == list(range(2100, 2201))
        assert len(server.requests) == (1 if name == "Garage" else 4)


@pytest.mark.parametrize(
    ("kind", "level", "message"),
    [
        ("PART", "error", "cannot complete or abort a multipart upload: access denied."),
        ("ABORT", "error", "cannot complete or abort a multipart upload: access denied."),
        ("GET", "error", "cannot read files: access denied."),
        ("DELETE", "warning", "cannot delete files: access denied."),
    ],
)
def test_check_finds_a_missing_permission(server: Imitation, kind: str, level: str, message: str) -> None:
    server.fault = lambda request: error(403, "AccessDenied") if request.kind == kind else None
    (finding,) = check(server.backup_url())
    assert (finding.level, finding.message.endswith(message)) == (level, True), finding


def test_check_finds_files_that_cannot_be_replaced(server: Imitation) -> None:
    server.fault = lambda request: error(403, "AccessDenied") if request.key in server.files else None
    assert "cannot replace files" in check(server.backup_url())[0].message


@pytest.mark.parametrize("name", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
def test_endpoint_of_the_environment(server: Imitation, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    with Imitation() as other:
        monkeypatch.setenv(name, other.url)
        monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")
        assert check(server.backup_url())[0].level == "ok"
        assert set(other.requests) <= {("GET", "")}  # no request of S3, but a node of another test may poll this port
    monkeypatch.setenv(name, "localhost:9000")
    warning, failure = check("s3://bucket/site")
    assert f"has no endpoint, so the backup goes to {name}=localhost:9000" in warning.message
    assert "'localhost:9000' is not a URL" in failure.message


@pytest.mark.parametrize("name", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
def test_http_endpoint_of_the_environment(server: Imitation, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    for other in bucket._ENDPOINT_VARIABLES:
        monkeypatch.delenv(other, raising=False)
    monkeypatch.setenv(name, server.url)
    server.put("site/file", b"content")
    assert Bucket("s3://bucket/site?region=us-east-1").read("file") == b"content"


@pytest.mark.parametrize("endpoint", ["localhost:9000", "s3.example.com", "", "https://", "https://a:port", "ftp://a"])
def test_invalid_endpoint(endpoint: str) -> None:
    with pytest.raises(SettingsError, match=r"(?s)has an endpoint .*\?endpoint=https://s3.example.com"):
        check(f"s3://bucket/site?endpoint={endpoint}")


@pytest.mark.parametrize(("style", "host"), [("true", "s3.example"), ("false", "bucket.s3.example")])
def test_host_of_the_bucket(style: str, host: str) -> None:
    """No request is sent."""
    client: Any = Bucket(f"s3://bucket/site?endpoint=https://s3.example&forcePathStyle={style}")._client(0)
    assert client.config["endpoint"] == f"https://{host}"


def test_parts_grow_with_the_file(server: Imitation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket, "PART_SIZE", 10)
    monkeypatch.setattr(bucket, "_MAX_PARTS", 20)
    content = random.randbytes(1000)
    Bucket(server.backup_url()).write("large", (content[at : at + 5] for at in range(0, 1000, 5)), len(content))
    assert server.files["site/large"].content == content
    assert server.requests.count(("PART", "site/large")) == 20


@pytest.mark.parametrize("can_abort", [True, False])
def test_failing_upload(node: Node, server: Imitation, can_abort: bool) -> None:
    def fault(request: Request) -> Response | None:
        is_refused = request.query.get("partNumber") == "2" or (request.kind == "ABORT" and not can_abort)
        return error(403, "AccessDenied") if is_refused else None

    server.fault = fault
    node.tick()
    assert "AccessDenied" in str(node.error)
    assert bool(server.uploads) is not can_abort
    server.fault = lambda request: None
    assert any("An upload was cut off" in each.message for each in check(server.backup_url())) is not can_abort


def test_upload_of_a_killed_process(node: Node, server: Imitation) -> None:
    name, manifests = "site/db/litefs_django.json", []

    def keep_manifest(request: Request) -> None:
        if request.kind == "PART":
            manifests.append(server.files[name])

    server.fault = keep_manifest
    node.tick()
    server.files[name] = manifests[0]
    node.start()
    node.tick()
    manifest = Catalog(node.store).manifest
    assert manifest is not None
    assert manifest.unfinished_at


def test_snapshot_outlasts_errors(node: Node, server: Imitation) -> None:
    numbers = count()
    server.fault = lambda request: error(503, "SlowDown") if request.kind == "PART" and 1 < next(numbers) < 7 else None
    node.tick()
    assert node.error is None
    assert [kind for kind, key in server.requests if "0009" in key].count("BEGIN") == 1


def test_slow_storage(node: Node, server: Imitation) -> None:
    """Delayed files are sent at the same time, and so are they read for a merge."""
    node.tick()
    for second in range(10):
        node.disk.commit({1: random.randbytes(4096)}, at=time.time() - 50 + second)
    together = threading.Barrier(10, timeout=10)
    server.fault = lambda request: None if "/0000/" not in request.key or together.wait() >= 0 else error(500, "")
    node.tick(maintains=False)
    assert (node.error, len(node.store.files(0))) == (None, 10)
    assert node.backup is not None
    Merger(node.backup).merge(1)


@pytest.mark.parametrize("kind", ["LIST", "GET"])
def test_restore_outlasts_errors(node: Node, server: Imitation, tmp_path: Path, kind: str) -> None:
    node.tick()
    numbers = count()
    server.fault = lambda request: error(503, "SlowDown") if request.kind == kind and 1 < next(numbers) < 10 else None
    assert restored(BackupStore(node.store.url, retry_timeout=60), tmp_path / "restored") == node.state
    server.requests.clear()
    server.fault = lambda request: error(403, "AccessDenied")
    with pytest.raises(BackupError, match="AccessDenied"):
        restored(BackupStore(node.store.url, retry_timeout=60), tmp_path / "restored")
    # Another test may probe this port, with a request that names no file.
    assert len([request for request in server.requests if request != ("GET", "")]) == 1


@pytest.mark.parametrize("secret", ["hidden", "hidden/hidden"])
def test_credentials_in_the_url(server: Imitation, secret: str) -> None:
    with pytest.raises(BackupError, match="has a user name or a password") as raised:
        BackupStore(f"s3://key:{secret}@bucket/site?endpoint={server.url}&region=us-east-1")
    assert "hidden" not in str(raised.value)
