"""The version, with the real pip and a new repository that has the build's configuration."""

import shutil
import sys
import venv
from pathlib import Path

import pytest

from tests.support.machine import ROOT
from tests.system.package.test_distributions import run

FILES = ("LICENSE", "README.md", "pyproject.toml", "setup.cfg")
MODULES = ("litefs_django/__init__.py", "litefs_django/version.py")


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("PYTHONPATH", raising=False)
    venv.create(tmp_path / "venv", symlinks=True)
    (tmp_path / "source/litefs_django").mkdir(parents=True)
    for name in (*FILES, *MODULES):
        shutil.copy(ROOT / name, tmp_path / "source" / name)
    return tmp_path / "source"


@pytest.mark.exhaustive
def test_pip_upgrades_to_each_commit(source: Path) -> None:
    def git(*arguments: str) -> None:
        run("git", "-c", "user.name=Test", "-c", "user.email=test@example.com", *arguments, cwd=source)

    def upgrade(url: str = f"git+{source.as_uri()}") -> set[str]:
        """Return the versions that pip and the package report."""
        python = source.parent / "venv/bin/python"
        run(sys.executable, "-m", "pip", "--python", python, "install", "-U", "--no-deps", f"litefs-django @ {url}")
        code = "import importlib.metadata as m, litefs_django as own; print(m.version(own.__name__), own.__version__)"
        return set(run(python, "-I", "-c", code).split())

    assert upgrade(source.as_uri()) == {"0.1.0.dev0"}  # without a repository, as in a Dockerfile
    git("init")
    git("add", *FILES, *MODULES)
    git("commit", "--message=First")
    git("commit", "--allow-empty", "--message=Second")
    git("tag", "experiment-7")
    assert upgrade() == {"0.1.0.dev2"}
    git("tag", "v0.1.0")
    assert upgrade() == {"0.1.0"}
    git("commit", "--allow-empty", "--message=Third")
    assert upgrade() == {"0.1.1.dev1"}
