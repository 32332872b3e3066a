import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.deploy.common.development_data import copy_database
from litefs_django.deploy.isolation import project_copy
from tests.unit.deploy.oracle import snapshot


def test_what_is_copied_and_what_is_linked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(project_copy, "MAX_ENTRIES", 4)
    monkeypatch.setattr(project_copy, "MAX_SIZE", 500)
    root = tmp_path / "project"
    copy = tmp_path / "copy"
    names = [".env", "env/pyvenv.cfg", "ui/node_modules/a.js", "../shared/a", "app/large.py", "large", "db"]
    names += [f"{directory}/{number}" for directory in ("app", "tiles", "media") for number in range(5)]
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("x" * (1000 if "large" in name else 1))
    (root / "inner").symlink_to(root / "media")
    (root / "outer").symlink_to("../shared")

    read_only = project_copy.copy_project(root, [copy], without=[root / "db"], writable=[root / "media"])

    assert read_only == [root / "outer", root / "tiles"]
    links = {str(path.relative_to(copy)): path.readlink() for path in copy.rglob("*") if path.is_symlink()}
    to_originals = {name: root / name for name in ("env", "ui/node_modules", "large", "tiles")}
    assert links == to_originals | {"inner": copy / "media", "outer": tmp_path / "shared"}
    assert [name for name in names if not (copy / name).is_file()] == ["db"]
    assert not (copy / ".env").samefile(root / ".env")


def test_the_database_of_a_killed_server_stays_as_it_is(tmp_path: Path) -> None:
    (tmp_path / "running").mkdir()
    with closing(sqlite3.connect(tmp_path / "running/db")) as server:
        server.executescript("PRAGMA journal_mode = WAL; CREATE TABLE a AS SELECT 1")
        killed = shutil.copytree(tmp_path / "running", tmp_path / "killed?")
    before = snapshot(killed)
    with closing(sqlite3.connect(copy_database(killed / "db", tmp_path / "copy"))) as copy:
        assert copy.execute("SELECT * FROM a").fetchall() == [(1,)]
    assert snapshot(killed) == before
