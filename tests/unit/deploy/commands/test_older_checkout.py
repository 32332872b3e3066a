"""A deploy from a checkout that lacks changes of the running release."""

import shutil
import subprocess
from pathlib import Path

import pytest

from litefs_django.deploy.commands.older_checkout import as_origin, describe_lack
from litefs_django.deploy.common.intent import Intent, Origin
from litefs_django.deploy.packing.git import find_commit
from tests.unit.deploy.checkout import FIRST, Checkout
from tests.unit.deploy.packing.test_commits import commit_all


def git(directory: Path, *arguments: object) -> None:
    subprocess.run(["git", "-C", directory, *map(str, arguments)], check=True, capture_output=True)


def commit(directory: Path, text: str, name: str = "views.py") -> Origin:
    (directory / name).write_text(text)
    return Origin(commit=commit_all(directory))


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "site").mkdir()
    return tmp_path / "site"


def test_commits(root: Path) -> None:
    first, hotfix = commit(root, "first"), commit(root, "hotfix")
    git(root, "clone", root, root.with_name("teammate"))
    assert [describe_lack(root, origin) for origin in (first, hotfix, Origin())] == [""] * 3
    git(root, "checkout", first.commit)
    assert f"commit {hotfix.commit[:7]}, which this checkout lacks" in describe_lack(root, hotfix)
    unpushed = commit(root, "another branch")
    for directory, running in ((root, hotfix), (root.with_name("teammate"), unpushed)):
        assert "which this checkout lacks" in describe_lack(directory, running)


def test_a_squashed_hotfix(root: Path) -> None:
    first, hotfix = commit(root, "first"), commit(root, "hotfix")
    git(root, "checkout", first.commit)
    commit(root, "other work", "models.py")
    assert describe_lack(root, hotfix)
    commit(root, "hotfix")
    assert describe_lack(root, hotfix) == ""


def test_a_shallow_clone_is_not_called_older(root: Path) -> None:
    first, second = commit(root, "first"), commit(root, "second")
    clone = root.with_name("job")
    git(root, "clone", "--depth=1", root.as_uri(), clone)
    assert describe_lack(clone, second) == ""
    assert "git fetch --unshallow" in describe_lack(clone, first)
    git(clone, "fetch", "--unshallow")
    assert describe_lack(clone, first) == ""


def test_a_copy_without_git(root: Path) -> None:
    running = commit(root, "first")
    shutil.rmtree(root / ".git")
    assert "has no commits" in describe_lack(root, running)


def test_a_hotfix_that_was_not_committed(root: Path) -> None:
    commit(root, "first")
    commit(root, "", ".gitignore")
    (root / "views.py").write_text("hotfix")
    (root / ".gitignore").write_text(".env.production")
    running = as_origin(find_commit(root, [root / "views.py", root / ".gitignore"]))
    git(root, "checkout", ".gitignore")
    assert describe_lack(root, running) == ""
    git(root, "checkout", "views.py")
    commit(root, "other work", "models.py")
    assert "uncommitted changes of views.py" in describe_lack(root, running)
    commit(root, "hotfix")
    assert describe_lack(root, running) == ""


def test_a_new_file_that_was_not_committed(root: Path) -> None:
    commit(root, "", "db.sqlite3")
    (root / "db.sqlite3").unlink()
    (root / "base.html").touch()
    running = as_origin(find_commit(root, [root / "base.html"]))
    git(root, "checkout", "db.sqlite3")
    assert describe_lack(root, running) == ""
    (root / "base.html").unlink()
    assert "uncommitted changes of base.html," in describe_lack(root, running)


@pytest.mark.slow
def test_the_deploy_asks(checkout: Checkout) -> None:
    checkout.deploy(*FIRST, "--noinput")
    (checkout.path / ".env.production").unlink()
    commit_all(checkout.path)
    checkout.pretend_deployed()
    intent = Intent(generation=1, target="a", origin=Origin(commit="f" * 40), is_done=True)
    checkout.add({"../machine/facts": f"intent={intent.as_json()}"})
    assert "fffffff" in checkout.deploy("--noinput").refusal
    assert not checkout.deploy(answers="n\n").has_begun
    assert checkout.deploy(answers="y\n").has_begun
    checkout.add({"shop/urls.py": "# unfinished"})
    result = checkout.deploy("--noinput", "--replace-code")
    assert result.has_begun
    assert "uncommitted changes: shop/urls.py." in result.stdout
