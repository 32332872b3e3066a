"""Lock files. uv writes its own here. The others follow those of Poetry 2.5 and Pipenv 2026."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from uv import find_uv_bin

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.requirements import find_requirements
from tests.unit.deploy.disk import write
from tests.unit.deploy.packages import wheel
from tests.unit.deploy.packing.test_requirements import PROJECT

INDEX = "https://example.com/simple"
HASH = "sha256:" + "0" * 64
POETRY = f"""
[[package]]
name = "billing"
version = "1.2"
groups = ["main", "dev"]
markers = {{dev = 'os_name == "nt"'}}
files = [{{hash = "{HASH}"}}]
source = {{type = "legacy", url = "{INDEX}"}}
[[package]]
name = "fork"
version = "1"
groups = ["prod"]
source = {{type = "git", url = "git@example.com:fork.git", reference = "main", resolved_reference = "abc"}}
[[package]]
name = "lib"
version = "1"
groups = ["main"]
source = {{type = "directory", url = "lib"}}
[[package]]
name = "sphinx"
version = "1"
groups = ["main"]
markers = 'extra == "docs"'
[[package]]
name = "pytest"
version = "1"
groups = ["dev"]
"""
PYLOCK = f"""
lock-version = "1.0"
[[packages]]
name = "billing"
version = "1.2"
index = "{INDEX}"
wheels = [{{url = "{INDEX}/billing-1.2-py3-none-any.whl", hashes.sha256 = "{HASH[7:]}"}}]
[[packages]]
name = "fork"
vcs = {{type = "git", url = "ssh://git@example.com/fork.git", commit-id = "abc"}}
[[packages]]
name = "lib"
directory.path = "lib"
[[packages]]
name = "pytest"
version = "1"
marker = '"dev" in dependency_groups'
"""
PIPENV = {
    "_meta": {"sources": [{"url": "https://example.org"}, {"url": INDEX}]},
    "default": {
        "billing": {"version": "==1.2", "hashes": [HASH]},
        "fork": {"git": "git+ssh://git@example.com/fork.git", "ref": "abc"},
        "lib": {"path": "./lib", "editable": True},
    },
    "develop": {"pytest": {"version": "==1"}},
}


@pytest.fixture(autouse=True)
def uv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("UV_OFFLINE", "1")


@pytest.mark.parametrize(
    ("lock", "content", "name", "declaration"),
    [
        ("poetry.lock", POETRY, "pyproject.toml", '[tool.poetry.dependencies]\nbilling = "^1.0"'),
        ("pylock.toml", PYLOCK, "pyproject.toml", PROJECT + 'dependencies = ["billing>=1.0"]'),
        ("Pipfile.lock", json.dumps(PIPENV), "Pipfile", '[packages]\nBilling = ">=1.0"'),
    ],
    ids=["poetry", "pylock", "pipenv"],
)
def test_lock(tmp_path: Path, lock: str, content: str, name: str, declaration: str) -> None:
    found = find_requirements(write(tmp_path, {lock: content, name: declaration}))
    packages = [f"billing==1.2 --hash={HASH}", "fork @ git+ssh://git@example.com/fork.git@abc", "./lib"]
    assert (found.source, found.lines[-1], found.locked) == (lock, f"--extra-index-url {INDEX}", packages)
    with pytest.raises(DeployError, match="out of date: it lacks billing>=2"):
        find_requirements(write(tmp_path, {name: declaration.replace("1.0", "2")}))


def test_a_package_without_a_hash_is_left_to_uv(tmp_path: Path) -> None:
    """It takes the package only from the first index that has its name, and adds the hashes."""
    lock = POETRY.replace(f'{{hash = "{HASH}"}}', "")
    found = find_requirements(write(tmp_path, {"poetry.lock": lock}))
    assert (found.lines, found.has_all_hashes) == ([f"--extra-index-url {INDEX}", "billing==1.2"], False)


def test_an_index_of_uv_and_an_extra_that_is_not_locked(tmp_path: Path) -> None:
    wheel(tmp_path / "vendor", "billing", 1, "more; extra == 'x'", more="Provides-Extra: x\n")
    wheel(tmp_path / "vendor", "more", 1)
    text = PROJECT + 'dependencies = ["billing"]\n[tool.uv]\nno-index = true\nfind-links = ["vendor"]'
    write(tmp_path, {"pyproject.toml": text})
    subprocess.run([find_uv_bin(), "lock", f"--python={sys.executable}"], cwd=tmp_path, check=True)
    found = find_requirements(tmp_path)
    assert [line.split(" --hash")[0].strip() for line in (*found.lines, *found.locked)] == [
        "--find-links ./vendor",
        "billing==1",
    ]
    with pytest.raises(DeployError, match='Update it with "uv lock"'):
        find_requirements(write(tmp_path, {"pyproject.toml": text.replace("billing", "billing[x]")}))


def test_the_uv_that_runs_the_command_exports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, {"pyproject.toml": PROJECT, "uv.lock": "package = []", "uv": "#!/bin/sh\necho a==1"})
    (tmp_path / "uv").chmod(0o755)
    monkeypatch.setenv("UV", str(tmp_path / "uv"))
    assert find_requirements(tmp_path).lines == ["a==1"]


def test_uv_workspace(tmp_path: Path) -> None:
    sources = "".join(f"sources.{name}.workspace = true\n" for name in "abc")
    site = PROJECT + 'dependencies = ["a"]\n[dependency-groups]\nprod = ["b"]\ndev = ["c"]'
    write(tmp_path, {f"all/{name}/pyproject.toml": PROJECT.replace("shop", name) for name in "abc"})
    write(tmp_path, {"pyproject.toml": f'[tool.uv]\nworkspace.members = ["all/*"]\n{sources}'})
    project = write(tmp_path / "all/shop", {"pyproject.toml": site})
    subprocess.run([find_uv_bin(), "lock", f"--python={sys.executable}"], cwd=tmp_path, check=True)
    found = find_requirements(project)
    assert (found.root, found.source, found.locked) == (tmp_path, "uv.lock", ["./all/a", "./all/b"])
    with pytest.raises(DeployError, match='"uv lock"'):
        find_requirements(write(project, {"pyproject.toml": site.replace('"a"', '"a", "new"')}))


@pytest.mark.parametrize(("path", "is_private"), [("billing", True), (f"packages/0a/1b/{'2c' * 30}", False)])
def test_index_with_a_second_host_for_its_files(tmp_path: Path, path: str, is_private: bool) -> None:
    lock = PYLOCK.replace(f"{INDEX}/billing", f"https://files.example.com/{path}/billing")
    lines = find_requirements(write(tmp_path, {"pylock.toml": lock, "pyproject.toml": PROJECT})).lines
    assert (f"--extra-index-url {INDEX}" in lines) is is_private
