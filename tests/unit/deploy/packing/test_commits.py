import re
import subprocess
from pathlib import Path

import pytest

from litefs_django.deploy.packing.git import Commit, find_commit
from tests.unit.deploy.checkout import FIRST, Checkout


def commit_all(directory: Path) -> str:
    git = ["git", "-C", str(directory), "-c", "user.name=A", "-c", "user.email=a@site.test", "-c", "commit.gpgsign=no"]
    for arguments in (["init", "--template="], ["add", "."], ["commit", "--message=All"]):
        subprocess.run([*git, *arguments], check=True, capture_output=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()


def test_changes(tmp_path: Path) -> None:
    root = tmp_path / "site"
    root.mkdir()
    code = root / "views.py"
    code.touch()
    (root / "db.sqlite3").touch()
    (tmp_path / "outside").touch()
    head = commit_all(tmp_path)
    (tmp_path / "outside").write_text("changed")
    (root / "new").touch()
    (root / "db.sqlite3").write_text("changed")
    assert find_commit(root, [code]) == Commit(head, [], [], [])
    code.write_text("changed")
    assert find_commit(root, [code, root / "new"]) == Commit(head, ["views.py"], ["new"], [])
    code.unlink()
    assert find_commit(root, []) == Commit(head, [], [], ["views.py"])


def test_without_a_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "outside").touch()
    assert find_commit(tmp_path, []) == Commit()
    commit_all(tmp_path)
    assert find_commit(tmp_path / "site", []) == Commit()
    monkeypatch.setenv("PATH", "")
    assert find_commit(tmp_path, []) == Commit()


@pytest.mark.slow
def test_a_commit_of_the_same_files_is_the_same_release(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path)
    checkout.deploy(*FIRST)
    checkout.pretend_deployed()
    (before,) = re.findall(r"Release: \w+", checkout.deploy("--dry-run").stdout)
    commit_all(checkout.path)
    assert before in checkout.deploy("--dry-run").stdout
