"""The choice of the file with the dependencies, the formats without a lock, and what follows from the lines."""

import re
from pathlib import Path

import django
import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.own_package import PACKAGE
from litefs_django.deploy.packing.requirements import Requirements, find_requirements
from tests.unit.deploy.disk import write

PROJECT = '[project]\nname = "shop"\nversion = "1"\n'


def read(root: Path, text: str) -> Requirements:
    return find_requirements(write(root, {"requirements.txt": text}))


def test_requirements_txt(tmp_path: Path) -> None:
    own = "litefs-django[raft] @ file:///Users/me/checkout\n-e git+https://example.com/r#egg=litefs_django\ngo-bin==1.2"
    files = {"requirements.txt": f"-r more/base.txt  # why\n{own}\nlitefs-django-addon\n-e ./lib", ".git/HEAD": ""}
    files |= {"more/base.txt": "a==1 \\\n --hash=sha256:0\n-c limits.txt\n-r ../requirements.txt", "src/manage.py": ""}
    write(tmp_path, files | {"src/pyproject.toml": "[tool.ruff]", "more/limits.txt": "b<2"})
    found = find_requirements(tmp_path / "src")
    assert found.lines == ["a==1  --hash=sha256:0", "litefs-django-addon", "./lib"]
    assert (found.root, found.constraints) == (tmp_path, ["b<2"])


def test_requirements_of_powershell(tmp_path: Path) -> None:
    (tmp_path / "requirements.txt").write_bytes("a==1\r\nb==2\r\n".encode("utf-16"))
    assert find_requirements(tmp_path).lines == ["a==1", "b==2"]


def test_pyproject(tmp_path: Path) -> None:
    write(tmp_path, {"pyproject.toml": '[project]\ndependencies = ["a", "litefs_django"]'})
    found = find_requirements(tmp_path)
    assert found.lines == ["a"]


def test_names_of_extras_and_groups_are_normalized(tmp_path: Path) -> None:
    text = 'dependencies = ["shop[web-server]"]\noptional-dependencies.web_server = ["a"]\n'
    text += '[dependency-groups]\nprod = [{include-group = "My.Jobs"}]\nmy_jobs = ["b"]'
    assert find_requirements(write(tmp_path, {"pyproject.toml": PROJECT + text})).lines == ["a", "b"]


@pytest.mark.parametrize("entry", ['"shop[typo]"', '{include-group = "typo"}'])
def test_an_unknown_extra_or_group(tmp_path: Path, entry: str) -> None:
    write(tmp_path, {"pyproject.toml": f"{PROJECT}dependencies = []\n[dependency-groups]\nprod = [{entry}]"})
    with pytest.raises(DeployError, match=r'pyproject\.toml refers to "typo"'):
        find_requirements(tmp_path)


@pytest.mark.parametrize(("platform", "lines"), [("win32", ["a"]), ("linux", ["a", "b"])])
def test_an_own_extra_for_one_platform(tmp_path: Path, platform: str, lines: list[str]) -> None:
    text = f"""dependencies = ["a", "shop[x]; sys_platform == '{platform}'"]\noptional-dependencies.x = ["b"]"""
    assert find_requirements(write(tmp_path, {"pyproject.toml": PROJECT + text})).lines == lines


def test_without_requirements(tmp_path: Path) -> None:
    found = find_requirements(tmp_path)
    assert found.lines == ["django~={}.{}.0".format(*django.VERSION[:2])]
    assert "Write a requirements.txt" in found.warnings[0]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-e lib", "./lib"),
        ("--editable=file:lib#egg=lib", "./lib"),
        ("-e ROOT/lib", "./lib"),
        ("-e .[production]", ".[production]"),
        ("lib[a] @ file://ROOT/my%20lib ; os_name == 'posix'", "./my lib[a] ; os_name == 'posix'"),
        ("a-1-py3-none-any.whl --hash=sha256:0", "./a-1-py3-none-any.whl --hash=sha256:0"),
        ("-f wheels", "--find-links ./wheels"),
    ],
)
def test_local_packages(tmp_path: Path, line: str, expected: str) -> None:
    found = read(tmp_path, line.replace("ROOT", str(tmp_path)))
    assert found.lines == [expected]


def test_other_lines_stay(tmp_path: Path) -> None:
    lines = ["-i https://${TOKEN}@example.com/simple", "--extra-index-url=https://example.org", "-f /opt/wheels"]
    lines += ["git+ssh://git@example.com/a@1#egg=a", "b @ https://example.com/b.zip#sha256=0", "c[d] (>=1)", "${E}"]
    found = read(tmp_path, "\n".join(["# built in C:\\wheels\\", *lines]))
    assert found.lines == lines


def test_pip_freeze(tmp_path: Path) -> None:
    lines = ["# Editable install with no version control (litefs-django==0.1)", "-e /gone", f"-e {PACKAGE.parent}"]
    lines += ["-e git+https://example.com/r@1#egg=shop", "../litefs_django-0.1-py3-none-any.whl[raft]", "a==1"]
    assert read(write(tmp_path, {"pyproject.toml": PROJECT}), "\n".join(lines)).lines == ["a==1"]


@pytest.mark.parametrize(
    "files",
    [
        {"requirements/production.txt": "-r base.txt\nb", "requirements/base.txt": "a", "requirements/dev.txt": "c"},
        {"requirements-prod.txt": "-r requirements.txt\nb", "requirements.txt": "a"},
        {"requirements.txt": "-r requirements/prod.txt", "requirements/prod.txt": "a\nb"},
        {"pyproject.toml": PROJECT + 'dependencies = ["a"]\noptional-dependencies = {prod = ["shop[x]"], x = ["b"]}'},
        {"pyproject.toml": PROJECT + 'dependencies = ["a"]\n[dependency-groups]\nproduction = ["b"]\ndev = ["c"]'},
        {
            "pyproject.toml": PROJECT
            + 'dynamic = ["dependencies"]\n[tool.setuptools.dynamic]\ndependencies.file = "x"',
            "x": "a\nb",
        },
        {"setup.cfg": "[options]\ninstall_requires =\n a\n b"},
        {"setup.cfg": "[flake8]", "setup.py": 'setup(install_requires=["a"], extras_require={"prod": ["b"]})'},
    ],
)
def test_production(tmp_path: Path, files: dict[str, str]) -> None:
    found = find_requirements(write(tmp_path, files))
    assert (found.lines, found.warnings) == (["a", "b"], [])


@pytest.mark.parametrize("other", ["poetry.lock", "Pipfile.lock", "requirements/production.txt"])
def test_competing_files(tmp_path: Path, other: str) -> None:
    found = read(write(tmp_path, {other: "b"}), "a")
    assert found.lines == ["a"]
    assert f"not those in {other}" in found.warnings[0]


def test_the_lock_of_pipenv_beside_pyproject(tmp_path: Path) -> None:
    lock = '{"default": {"a": {"version": "==1"}}}'
    write(tmp_path, {"pyproject.toml": PROJECT + 'dependencies = ["a"]', "Pipfile.lock": lock})
    assert find_requirements(tmp_path).lines == ["a==1"]
    write(tmp_path, {"pyproject.toml": PROJECT + 'dependencies = ["a", "b"]'})
    with pytest.raises(DeployError, match="it lacks b"):
        find_requirements(tmp_path)


@pytest.mark.parametrize("pins", ["requirements/base.txt", "requirements/main.txt", "requirements.lock"])
def test_pins_beside_pyproject(tmp_path: Path, pins: str) -> None:
    write(tmp_path, {"pyproject.toml": PROJECT + 'dependencies = ["a"]', pins: "a==1"})
    (warning,) = find_requirements(tmp_path).warnings
    found = read(tmp_path, warning.split('"')[1])
    assert (found.lines, found.warnings) == (["a==1"], [])


@pytest.mark.parametrize(
    ("name", "text", "fix"),
    [
        ("requirements.txt", "a @ file:///croot/a_123/work", "pip list --format=freeze"),
        ("requirements.txt", "-e ..", "Move it into"),
        ("requirements.txt", "--find-links ..", "Move it into"),
        ("requirements.txt", "a=1.0=py311_0", "Write NAME==VERSION"),
        ("pyproject.toml", '[tool.poetry.dependencies]\na = "^1"', "poetry lock"),
        ("pyproject.toml", PROJECT + 'dependencies = ["a"]\n[[tool.poetry.source]]\nname = "own"', "poetry lock"),
        ("pyproject.toml", PROJECT + 'dependencies = ["a"]\n[tool.uv]\nindex-url = "https://example.com"', "uv lock"),
        ("Pipfile", "", "pipenv lock"),
        ("Pipfile.lock", "<<<<<<<", "Correct it"),
        ("setup.py", "setup(install_requires=compute())", "List them in requirements.txt"),
    ],
)
def test_refusals(tmp_path: Path, name: str, text: str, fix: str) -> None:
    with pytest.raises(DeployError, match=re.escape(fix)):
        find_requirements(write(tmp_path, {name: text}))


@pytest.mark.parametrize("own", ["litefs-django[{}] @ git+https://example.com/r", f"-e {PACKAGE.parent}[{{}}]"])
def test_the_extra_for_django_prometheus(tmp_path: Path, own: str) -> None:
    assert read(tmp_path, own.format("local,django-prometheus")).lines == ["django-prometheus==2.4.0"]
    assert read(tmp_path, own.format("local,prometheus")).lines == []
