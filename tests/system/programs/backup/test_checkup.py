"""The findings of litefs_check about a real S3 server."""

from pathlib import Path

import pytest

from tests.support.backups import backup_finding
from tests.support.clock import Clocks
from tests.support.fixtures import MakeCluster
from tests.support.messages import NO_BUCKET
from tests.support.node import Node
from tests.system.programs.backup.object_storage import ObjectStorage, credentials


@pytest.fixture
def node(make_cluster: MakeCluster) -> Node:
    return make_cluster(1, election="static").primary


@pytest.fixture(scope="module")
def storage(_object_storage: ObjectStorage) -> ObjectStorage:
    _object_storage.create_bucket("write-only", "s3:PutObject", "s3:*Multipart*", "s3:UploadPart")
    return _object_storage


def test_valid_storage(node: Node, storage: ObjectStorage) -> None:
    url = storage.url("backup")
    assert backup_finding(node, url, **credentials()) == ("ok", f"{url} can be read and written", "")


@pytest.mark.parametrize(
    ("bucket", "environment", "message", "hint"),
    [
        ("tests", credentials("nobody"), "cannot list files: the access key is unknown.", "AWS_ACCESS_KEY_ID"),
        ("tests", credentials("admin", "wrong"), "cannot list files: the secret key is wrong.", "AWS_SECRET"),
        ("missing", credentials(), f"cannot list files: {NO_BUCKET}.", "Create it"),
        ("tests", credentials("reader"), "cannot write files: access denied.", "s3:PutObject"),
        ("write-only", credentials("reader"), "cannot delete files: access denied.", "s3:DeleteObject"),
    ],
)
def test_refusals(
    node: Node, storage: ObjectStorage, bucket: str, environment: dict[str, str], message: str, hint: str
) -> None:
    level, found, fix = backup_finding(node, storage.url("x", bucket=bucket), **environment)
    assert found.endswith(message)
    assert level == ("warning" if "delete" in message else "error")
    assert hint in fix


@pytest.mark.parametrize("minutes", [-20, 20])
def test_clock_that_is_off(node: Node, storage: ObjectStorage, tmp_path: Path, minutes: int) -> None:
    Clocks([node], tmp_path).move(node, 60 * minutes)
    _, message, hint = backup_finding(node, storage.url("x"), **credentials())
    assert "clock differs from the storage's by more than 15 minutes" in message
    assert "NTP" in hint
