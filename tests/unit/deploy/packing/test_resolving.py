"""The real uv, with empty packages in a directory or on a server on loopback."""

import base64
import hashlib
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import metadata
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.deploy.commands.choosing_versions import _read_deployed
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.layout import SiteLayout
from litefs_django.deploy.packing.pip_format import hashes_in, package_name, parse
from litefs_django.deploy.packing.python_build import PythonBuild
from litefs_django.deploy.packing.requirements import find_requirements
from litefs_django.deploy.packing.resolving import (
    Resolution,
    Resolver,
    as_pylock,
)
from litefs_django.deploy.packing.uv_runner import Unresolved, Uv, without_passwords
from tests.unit.deploy.checkout import FIRST, VERBOSE, Checkout
from tests.unit.deploy.disk import write
from tests.unit.deploy.packages import PYTHON, SERVERS, offline_variables, wheel
from tests.unit.deploy.packing.test_requirements import PROJECT

PASSWORD = "hunter=2"


class Site:
    def __init__(self, directory: Path) -> None:
        self.path, self.index = directory / "site", directory / "index"
        self.environment: dict[str, str] = {}
        self.python, self.architectures = PYTHON, ["x86_64"]
        self.result = Resolution(self.path, [], PYTHON)

    def resolve(self, files: str | dict[str, str], *, updates: bool = False, is_asgi: bool = False) -> dict[str, str]:
        """Return the lines by the names of their packages. The last result counts as deployed."""
        write(self.path, {"requirements.txt": files} if isinstance(files, str) else files)
        copy = self.path.with_name("temporary") / "site"
        shutil.rmtree(copy.parent, ignore_errors=True)
        shutil.copytree(self.path, copy)
        resolver = Resolver(Uv(find_requirements(self.path), copy, self.environment), self.python, self.architectures)
        self.result = resolver.resolve([], is_asgi=is_asgi, deployed="" if updates else self.result.pylock)
        return {package_name(line) or line: line.partition(" --hash")[0] for line in self.result.lines}

    def hashes(self, name: str) -> set[str]:
        return {digest for line in self.result.lines if package_name(line) == name for digest in hashes_in(line)}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    for name, value in offline_variables(tmp_path / "index").items():
        monkeypatch.setenv(name, value)
    return Site(tmp_path)


class WithPassword(SimpleHTTPRequestHandler):
    def send_head(self) -> Any:
        expected = f"Basic {base64.b64encode(f'me:{PASSWORD}'.encode()).decode()}"
        if self.path.startswith("/public") or self.headers["Authorization"] == expected:
            return super().send_head()
        self.send_response(401)
        self.send_header("WWW-Authenticate", 'Basic realm="packages"')
        return self.end_headers()


@pytest.fixture
def host(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Serves `tmp_path`. Only /public, the default index, needs no password."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(WithPassword, directory=str(tmp_path))) as server:
        host = f"127.0.0.1:{server.server_port}"
        monkeypatch.delenv("PIP_NO_INDEX")
        monkeypatch.delenv("UV_OFFLINE")
        monkeypatch.setenv("PIP_INDEX_URL", f"http://{host}/public")
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield host
        server.shutdown()


def digest(path: Path) -> str:
    return f"sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}"


def test_each_package_has_a_version_and_hashes(site: Site) -> None:
    wheel(site.index, "a", 1, "b", "litefs-django>=9", "absent; sys_platform == 'win32'")
    wheel(site.index, "b", 2)
    found = site.resolve("a")
    assert (found["a"], found["b"]) == ("a==1", "b==2")
    assert {"django", "gunicorn", "pysyncobj"} <= set(found)
    assert set(found).isdisjoint(["litefs-django", "uv", "python-dotenv", "uvicorn"])
    assert all(map(hashes_in, site.result.lines))


def test_a_project_without_a_list(site: Site) -> None:
    assert site.resolve({"manage.py": ""})["django"] == f"django=={metadata.version('django')}"


def test_versions_stay_until_an_update(site: Site) -> None:
    wheel(site.index, "a", 1)
    site.resolve("a")
    first = site.result
    site.index.rename(site.index.with_name("away"))
    site.resolve("a  # needs no index")
    assert site.result == first
    site.index.with_name("away").rename(site.index)
    wheel(site.index, "a", 2)
    wheel(site.index, "b", 1)
    assert site.resolve("a\nb")["a"] == "a==1"
    assert site.resolve("a\nb", updates=True)["a"] == "a==2"
    assert site.resolve("a<2")["a"] == "a==1"


@pytest.mark.slow
def test_a_release_without_a_pylock_keeps_its_installed_versions(site: Site) -> None:
    wheel(site.index, "pytest", metadata.version("pytest"))
    wheel(site.index, "pytest", 99)
    machine = Mock(layout=SiteLayout(), ask=lambda *words: "")
    machine.call = lambda *words, **options: subprocess.check_output([sys.executable, *words[3:]])
    site.result = Resolution(site.path, [], PYTHON, pylock=_read_deployed(machine, Mock(id="a")))
    assert site.resolve("pytest")["pytest"] == f"pytest=={metadata.version('pytest')}"
    deployed = as_pylock([{"metadata": {"name": name, "version": "1"}} for name in ("PyTest", "unused")])
    assert site.result.replaced_among(deployed) == ["PyTest==1"]
    assert site.result.replaced_among(site.result.pylock) == []
    machine.call = Mock(return_value=b"")
    with pytest.raises(Unresolved, match="add --update-requirements"):
        _read_deployed(machine, Mock(id="a"))


def test_mixed_processors_get_the_same_versions(site: Site) -> None:
    tags = [f"cp314-cp314-manylinux2014_{cpu}" for cpu in ("x86_64", "aarch64")]
    files = [wheel(site.index, "a", 1, tag=tag) for tag in tags]
    site.architectures = ["x86_64", "aarch64"]
    assert site.resolve("a")["a"] == "a==1"
    assert site.hashes("a") == set(map(digest, files))


def test_a_version_without_a_file_for_the_machines(site: Site) -> None:
    wheel(site.index, "a", 1)
    wheel(site.index, "a", 2, tag="cp314-cp314-manylinux2014_aarch64")
    site.resolve("a")
    machine = {"sys_platform": "linux", "platform_machine": "x86_64", "python_full_version": "3.14.1"}
    pins = [wanted for wanted in map(parse, site.result.lines) if wanted and wanted.name == "a"]
    assert [str(pin.specifier) for pin in pins if not pin.marker or pin.marker.evaluate(machine)] == ["==1"]


def test_other_kinds_of_python_need_no_files(site: Site) -> None:
    markers = ["platform_python_implementation != 'PyPy'", "implementation_name != 'PyPy'", "python_version < '3.15'"]
    for marker in markers:
        wheel(
            site.index,
            "a",
            1,
            f"b; {marker}",
            f"b>=1; {marker.replace('!=', '==').replace('<', '>=')}",
            tag="cp314-cp314-manylinux2014_x86_64",
        )
        wheel(site.index, "b", 1, tag="cp314-cp314-manylinux2014_x86_64")
        found = site.resolve("a", updates=True)
        assert (found["a"], found["b"]) == ("a==1", "b==1")


def test_another_python_gets_its_own_dependencies_and_keeps_the_versions(site: Site) -> None:
    wheel(site.index, "a", 1, "removed; python_version >= '3.15'")
    wheel(site.index, "removed", 1)
    assert "removed" not in site.resolve("a")
    wheel(site.index, "a", 2)
    site.python = PythonBuild(version="3.15.1")
    found = site.resolve("a")
    assert (found["a"], found["removed"]) == ("a==1", "removed==1")


def test_a_version_without_a_wheel_for_the_new_python_is_not_kept(site: Site) -> None:
    wheel(site.index, "a", 1, tag="cp314-cp314-manylinux2014_x86_64")
    (site.index / "a-1.tar.gz").touch()
    site.resolve("a")
    wheel(site.index, "a", 2, tag="cp315-cp315-manylinux2014_x86_64")
    site.python = PythonBuild(version="3.15.1")
    assert site.resolve("a")["a"] == "a==2"
    assert site.result.packages == []


def test_a_package_for_a_later_python(site: Site) -> None:
    wheel(site.index, "a", 1, more="Requires-Python: >=3.15\n")
    with pytest.raises(DeployError, match=r"(?s)the machines' Python 3\.14\.1.*Python ?>=3\.15"):
        site.resolve("a")


def test_a_compiler_only_for_the_python_without_a_wheel(site: Site) -> None:
    wheel(site.index, "lz4", 99, tag="cp314-cp314-manylinux2014_x86_64")
    (site.index / "lz4-99.tar.gz").touch()
    site.resolve("")
    assert site.result.packages == []
    site.python = PythonBuild(version="3.15.1")
    assert site.resolve("")["lz4"] == "lz4==99"
    assert site.result.packages == ["gcc", "libc6-dev"]


@pytest.mark.parametrize("text", ["gunicorn==20.1", "-c limits.txt"])
def test_a_pin_that_is_too_old(site: Site, text: str) -> None:
    wheel(site.index, "gunicorn", "20.1")
    with pytest.raises(DeployError, match=r"litefs-deploy\S* depends on gunicorn>=27") as raised:
        site.resolve({"requirements.txt": text, "limits.txt": "gunicorn==20.1"})
    assert not isinstance(raised.value, Unresolved)


@pytest.mark.parametrize(
    ("text", "untested"),
    [
        ("uvicorn\nneeds-any", []),
        ("uvicorn\nneeds-later", ["gunicorn"]),
        ("uvicorn-worker==99", ["uvicorn_worker"]),
        ("./gunicorn-99-py3-none-any.whl", ["gunicorn"]),
        ("-c limits.txt", ["uvicorn"]),
        ("gunicorn==99; python_version < '3'", []),
    ],
)
def test_tested_servers(site: Site, text: str, untested: list[str]) -> None:
    for name in SERVERS:
        wheel(site.index, name, 99)
    wheel(site.path, "gunicorn", 99)
    wheel(site.index, "needs_any", 1, "gunicorn")
    wheel(site.index, "needs_later", 1, "gunicorn>=99")
    found = site.resolve({"requirements.txt": text, "limits.txt": "uvicorn==99"}, is_asgi=True)
    assert [name for name in SERVERS if "99" in found[name.replace("_", "-")]] == untested


def test_an_old_worker_gets_an_old_uvicorn(site: Site) -> None:
    wheel(site.index, "uvicorn_worker", "0.3")
    wheel(site.index, "uvicorn", "0.35")
    assert site.resolve("uvicorn-worker==0.3", is_asgi=True)["uvicorn"] == "uvicorn==0.35"


def test_the_hashes_of_the_project_count(site: Site) -> None:
    wheel(site.index, "a", 1)
    own = f"sha256:{'0' * 64}"
    site.resolve(f"--require-hashes\nA==1.0 --hash={own}")
    assert site.hashes("a") == {own}
    assert "--require-hashes" not in site.result.lines


def test_local_packages(site: Site) -> None:
    library = PROJECT.replace("shop", "lib") + 'optional-dependencies.x = ["a"]\n'
    for name in "ab":
        wheel(site.index, name, 1)
    file = wheel(site.path / "my files", "c", 1)
    wheel(site.path / "vendor", "d", 1)
    text = f"-e lib[x]\nc @ {file.as_uri()}\n-f vendor\nd"
    found = site.resolve({"requirements.txt": text, "lib/pyproject.toml": library})
    assert {"./lib", "a==1", "--find-links ./vendor", "d==1"} <= set(found.values())
    assert f"./my files/{file.name} --hash={digest(file)}" in site.result.lines
    assert site.result.uses_project_files
    assert "b" in site.resolve({"lib/pyproject.toml": library + 'dependencies = ["b"]'})


def test_debian_packages(site: Site) -> None:
    """Nothing is built here: the source of psycopg-c is empty."""
    wheel(site.index, "psycopg", 3, "psycopg-c; extra == 'c'", more="Provides-Extra: c\n")
    (site.index / "psycopg_c-3.tar.gz").touch()
    site.resolve("psycopg\nuwsgi; sys_platform == 'darwin'")
    assert site.result.packages == []
    site.resolve("psycopg[c]")
    assert site.result.packages == ["gcc", "libc6-dev", "libpq-dev"]


def test_a_library_that_a_wheel_loads(site: Site) -> None:
    wheel(site.index, "python_magic", 1)
    wheel(site.index, "a", 1, "python-magic")
    site.resolve("a")
    assert site.result.packages == ["libmagic1"]


@pytest.mark.parametrize("lock", ["poetry.lock", "Pipfile.lock", "pylock.toml"])
def test_a_lock_that_lacks_the_packages_of_an_extra(site: Site, lock: str) -> None:
    """uv needs no file of the locked package "private"."""
    own = digest(wheel(site.index, "a", 1, "b; extra == 'x'", more="Provides-Extra: x\n"))
    wheel(site.index, "a", 2)
    wheel(site.index, "b", 1)
    entry = {
        "poetry.lock": '[[package]]\nname = "NAME"\nversion = "1"\ngroups = ["main"]\nfiles = [{hash = "HASH"}]\n',
        "Pipfile.lock": '"NAME": {"version": "==1", "hashes": ["HASH"]}',
        "pylock.toml": f'[[packages]]\nname = "NAME"\nversion = "1"\nsdist.hashes.sha256 = "{own[7:]}"\n',
    }[lock]
    first, second = (entry.replace("NAME", name).replace("HASH", own) for name in ("a", "private"))
    text = (
        f'{{"default": {{{first}, {second}}}}}' if lock == "Pipfile.lock" else f'lock-version = "1.0"\n{first}{second}'
    )
    found = site.resolve({"pyproject.toml": PROJECT + 'dependencies = ["a[x]"]', lock: text})
    assert (found["a"], found["b"], found["private"]) == ("a==1", "b==1", "private==1")
    assert len(found) == len(site.result.lines)


def test_a_pylock_for_another_platform(site: Site) -> None:
    own = wheel(site.index, "a", 1, tag="cp314-cp314-macosx_11_0_arm64")
    needed = wheel(site.index, "a", 1, tag="cp314-cp314-manylinux2014_x86_64")
    wheel(site.index, "a", 2)
    lock = 'lock-version = "1.0"\n[[packages]]\nname = "a"\nversion = "1"\n'
    lock += f'wheels = [{{url = "https://example.com/{own.name}", hashes.sha256 = "{digest(own)[7:]}"}}]'
    assert site.resolve({"pylock.toml": lock})["a"] == "a==1"
    assert digest(needed) in site.hashes("a")


def test_no_index_replaces_a_locked_directory(site: Site) -> None:
    wheel(site.index, "lib", 2)
    lock = 'lock-version = "1.0"\n[[packages]]\nname = "lib"\ndirectory.path = "my lib"'
    files = {"pyproject.toml": PROJECT + 'dependencies = ["lib[x]"]', "pylock.toml": lock}
    site.resolve(files | {"my lib/pyproject.toml": PROJECT.replace("shop", "lib")})
    assert [line for line in site.result.lines if "lib" in line] == ["./my lib"]


@pytest.mark.parametrize(
    ("option", "variables"),
    [
        ("", {"PIP_EXTRA_INDEX_URL": "http://me:{password}@{host}/private"}),
        ("--extra-index-url http://{host}/private", {"PIP_EXTRA_INDEX_URL": "http://me:{password}@{host}/private"}),
        ("-i http://me:${{TOKEN}}@{host}/private", {"TOKEN": "{password}"}),
    ],
)
def test_a_private_index(site: Site, host: str, option: str, variables: dict[str, str]) -> None:
    """A public package of the same name never replaces the private one."""
    private = wheel(site.path.with_name("private") / "billing", "billing", 1)
    wheel(site.path.with_name("public") / "billing", "billing", 2)
    text = f"{option.format(host=host)}\nbilling"
    site.environment = {name: value.format(host=host, password="mistyped") for name, value in variables.items()}
    with pytest.raises(DeployError, match="401") as raised:
        site.resolve(text)
    assert "mistyped" not in str(raised.value)

    site.environment = {name: value.format(host=host, password=PASSWORD) for name, value in variables.items()}
    site.resolve(text)
    assert site.hashes("billing") == {digest(private)}
    assert "hunter" not in "".join(site.result.lines)


def test_a_variable_with_a_whole_url(site: Site, host: str) -> None:
    file = wheel(site.path.with_name("public"), "a", 1)
    site.environment = {"URL": f"http://{host}/public/{file.name}?token=hunter2"}
    assert site.resolve("a @ ${URL}")["a"] == "a @ ${URL}"


def test_passwords_are_masked() -> None:
    assert (
        without_passwords("https://me:a$b@a.test https://me:${B}@b.test")
        == "https://****@a.test https://me:${B}@b.test"
    )


def test_a_private_repository(site: Site, host: str) -> None:
    def commit() -> str:
        script = "git init -qb main; git add .; git -c user.name=a -c user.email=a@b commit -qm a --allow-empty"
        script += "; git update-server-info; git rev-parse HEAD"
        return subprocess.check_output(["sh", "-ec", script], cwd=repository, text=True).strip()

    repository = write(site.path.with_name("theme"), {"pyproject.toml": PROJECT.replace("shop", "theme")})
    first = commit()
    wheel(site.index, "a", 1)
    url = f"git+http://me:${{TOKEN}}@{host}/theme/.git"
    site.environment = {"TOKEN": PASSWORD}
    assert site.resolve(f"-e {url}@main#egg=theme")["theme"] == f"theme @ {url}@{first}"
    assert site.result.packages == ["git"]
    second = commit()
    assert site.resolve(f"theme @ {url}@main\na")["theme"] == f"theme @ {url}@{first}"
    vcs = {"vcs": "git", "commit_id": first, "requested_revision": "main"}
    origin = {"url": f"http://{host}/theme/.git", "vcs_info": vcs}
    installed = {"metadata": {"name": "theme", "version": "1"}, "direct_url": origin}
    site.result = Resolution(site.path, [], PYTHON, pylock=as_pylock([installed]))
    assert site.resolve(f"theme @ {url}@main")["theme"] == f"theme @ {url}@{first}"
    assert site.resolve(f"theme @ {url}@main", updates=True)["theme"] == f"theme @ {url}@{second}"
    with pytest.raises(DeployError, match="uv cannot resolve") as raised:
        site.resolve(f"git+http://${{TOKEN}}@{host}/missing")
    assert "hunter" not in str(raised.value)


@pytest.mark.slow
def test_only_a_dry_run_goes_on_without_an_index(checkout: Checkout) -> None:
    checkout.add({"requirements.txt": "--extra-index-url http://me:hunter2@127.0.0.1:1/simple"})
    online = {"PIP_NO_INDEX": "", "PIP_INDEX_URL": "http://127.0.0.1:1", "UV_OFFLINE": "0", "UV_HTTP_RETRIES": "0"}
    result = checkout.deploy(*FIRST, "--dry-run", VERBOSE, **online)
    assert "A deploy would stop here" in result.stdout
    assert "hunter2" not in result.stdout
    assert "uv cannot get the newest uv" in checkout.deploy(*FIRST, **online).refusal
