import subprocess
from pathlib import Path

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.project_files import ProjectFiles
from tests.unit.deploy.disk import write


@pytest.mark.parametrize("repository", ["own", "none", "above", "ignoring"])
def test_shipped_files(tmp_path: Path, repository: str) -> None:
    root = tmp_path / "project"
    wanted = ["manage.py", "new file é.py", "build/css/site.css", "zip.sqlite3", "library/a.py", "app/linked.txt"]
    others = [".env", ".env.production", "env/pyvenv.cfg", "env/a.py", "db.sqlite3", "db.sqlite3-wal", "data/own.db"]
    others += ["app/__pycache__/a.pyc", "node_modules/a.js", "local.py", "build/log", "app/static/local.py"]
    others += ["build/css/.env", "build/css/media/a.png", "library/key", "kept/written.txt"]
    ignoring = {".gitignore": "build/\nlocal.py\n", "library/.gitignore": "key"}
    write(root, dict.fromkeys([*wanted[:-1], *others], "") | ignoring)
    links = {"linked.txt": "../manage.py", "circle": "..", "broken": "missing", "a": "../local.py", "b": "../.env"}
    for name, target in links.items():
        (root / "app" / name).symlink_to(target)
    write(tmp_path, {".gitignore": "*" if repository == "ignoring" else ""})
    for directory in [root / "library", *{"own": [root], "none": []}.get(repository, [tmp_path])]:
        subprocess.run(["git", "init", "--quiet", directory], check=True)
    files = ProjectFiles(
        root,
        private=[root / "data/own.db"],
        uploads=root / "build/css/media",
        kept=[root / "kept"],
        included=[root / "build/css", root / "zip.sqlite3", root / "data/own.db"],
    )
    assert sorted(files.shipped) == sorted([*ignoring, *wanted])
    assert list(files.left_out(root / "build")) == [root / "build/log"]


def test_repository_that_git_cannot_read(tmp_path: Path) -> None:
    write(tmp_path, {".git": "gitdir: missing"})
    with pytest.raises(DeployError, match="git cannot list"):
        ProjectFiles(tmp_path)


@pytest.mark.parametrize("is_reversed", [False, True])
def test_links_into_a_nested_repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_reversed: bool) -> None:
    """The file system may list the links before or after the repository."""
    shared = write(tmp_path / "vendor/shared", {".gitignore": "secret", "config/secret": "", "config/public": ""})
    for directory in (shared, tmp_path):
        subprocess.run(["git", "init", "--quiet", directory], check=True)
    (tmp_path / "config").symlink_to(shared / "config")
    (tmp_path / "key").symlink_to(shared / "config/secret")
    iterdir = Path.iterdir
    monkeypatch.setattr(Path, "iterdir", lambda path: sorted(iterdir(path), reverse=is_reversed))
    shipped = ProjectFiles(tmp_path).shipped
    assert list(shipped) == ["config/public", "vendor/shared/.gitignore", "vendor/shared/config/public"]


@pytest.mark.parametrize(
    ("marker", "installed"),
    [
        (".venv/pyvenv.cfg", ".venv/lib/python3.14/site-packages/shop/static"),
        ("env/pyvenv.cfg", "env/src/shop/static"),  # pip's editable install from git
        (".pixi/envs/default/conda-meta/history", ".pixi/envs/default/share/shop"),
        ("README", ".local/lib/python3.14/site-packages/shop/static"),
    ],
)
def test_files_of_installed_packages_are_not_missing(tmp_path: Path, marker: str, installed: str) -> None:
    root = tmp_path / "site-packages/project"  # only the directories below the root count
    write(root, {marker: "", f"{installed}/a.css": "", "dist/b.css": "", ".gitignore": "*.css"})
    files = ProjectFiles(root)
    assert list(files.left_out(root / installed)) == []
    assert list(files.left_out(root / installed / "a.css")) == []
    assert list(files.left_out(root / "dist")) == [root / "dist/b.css"]
