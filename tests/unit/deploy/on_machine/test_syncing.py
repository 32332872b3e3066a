"""What machine.sh has written when it syncs. A function stands in for `sync`, and lists the files that it covers."""

from pathlib import Path

import pytest

from tests.unit.deploy.disk import Disk


@pytest.mark.slow
def test_a_deploy_ends_with_nothing_unsynced(tmp_path: Path) -> None:
    disk = Disk(tmp_path / "web1", tmp_path / "state")
    synced = tmp_path / "synced"
    disk.limit = f'sync() {{ [ "$1" != --file-system ] || find "$SITE" -mindepth 1 > {synced}; }}'

    def unsynced() -> set[str]:
        return {path.name for path in disk.root.rglob("*") if str(path) not in synced.read_text().splitlines()}

    disk.install("a")
    assert unsynced() == {"installed"}
    disk.switch("a")
    assert unsynced() == set()
