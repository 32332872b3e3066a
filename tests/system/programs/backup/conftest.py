"""Storage for backups: a directory, and a real S3 server."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.programs.backup.object_storage import ObjectStorage, credentials


@pytest.fixture(scope="session")
def _object_storage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ObjectStorage]:
    with ObjectStorage(tmp_path_factory.mktemp("storage") / "s3") as storage:
        yield storage


@pytest.fixture
def object_storage(_object_storage: ObjectStorage, monkeypatch: pytest.MonkeyPatch) -> ObjectStorage:
    """An S3 server. Its credentials are in the environment."""
    for name, value in credentials().items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)  # Litestream fails with it
    return _object_storage


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of an empty backup. The indirect parameter is "file" or "s3"."""
    if request.param == "file":
        return f"file://{tmp_path}/store"
    storage: ObjectStorage = request.getfixturevalue("object_storage")
    return storage.url(tmp_path.name)
