"""README.md agrees with the source."""

import os
import re
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.support.machine import ROOT
from tests.unit.contracts.search import Module, patches, private_names


def names_in(tables: str) -> set[str]:
    first_column = " ".join(re.findall(r"^\| (`[^|]+)", tables, re.MULTILINE))
    return set(re.findall(r"`([^`]+)`", first_column))


PAGE = (ROOT / "tests/unit/contracts/README.md").read_text()
LISTED = names_in(PAGE)

# Do not add a name. Each patch is one more way in which an isolated run differs from production.
PATCHES_OF_ISOLATION = """
app.ready AppConfig.create BaseDatabaseWrapper.connect builtins.open DictConfigurator.configure_handler
FileHandler.__init__ FileSystemStorage.location.func io.open MigrationExecutor.apply_migration os.access os.chmod
os.environ.__getitem__ os.listdir os.lstat os.mkdir os.open os.path.lexists os.remove os.rename os.replace os.rmdir
os.scandir os.stat os.unlink os.utime post_migrate.send pre_migrate.send shutil.rmtree sqlite3.connect
sqlite3.dbapi2.connect Storage.__getattribute__ sys.addaudithook sys.settrace tempfile.NamedTemporaryFile
tempfile.tempdir
"""

# Prints the functions that are replaced in loops, whose names a search of the source cannot see.
PATCH_IN_LOOPS = """
import builtins, io, os, pathlib, shutil, socket, sqlite3, subprocess, sys, tempfile
from litefs_django.deploy.isolation import rules, stand_ins

owners = {name: each for name, each in sys.modules.items() if name not in ("__main__", "posixpath")}
before = {name: dict(vars(each)) for name, each in owners.items()}
stand_ins.StandIns(rules.Isolation(pathlib.Path(sys.argv[1])), is_confined=False).install()
for owner, old in before.items():
    for name, value in vars(owners[owner]).items():
        previous = old.get(name)
        if value is not previous and type(previous).__name__ == "lazy_import":
            previous = previous.resolve()
        if value is not previous and callable(value):
            print(f"{owner}.{name}")
"""


@pytest.fixture(scope="module")
def sources() -> dict[Path, str]:
    return {path: path.read_text() for path in (ROOT / "litefs_django").rglob("*.py")}


def unlisted(module: Module, package: list[Module]) -> list[str]:
    parts = {part for name in LISTED for part in name.split(".")}
    names = [name for name in private_names(module, package) if not any(fnmatchcase(name, part) for part in parts)]
    return names + [name for name in patches(module) if not any(f".{each}".endswith(f".{name}") for each in LISTED)]


@pytest.mark.slow
def test_the_list_is_complete(sources: dict[Path, str]) -> None:
    modules = {path: Module(source) for path, source in sources.items()}
    package = list(modules.values())
    assert [f"{path}: {name}" for path, module in modules.items() for name in unlisted(module, package)] == []


def test_the_list_has_the_patches_of_loops(tmp_path: Path) -> None:
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.unit.settings"}
    command = [sys.executable, "-B", "-c", PATCH_IN_LOOPS, str(tmp_path)]
    patched = set(subprocess.check_output(command, cwd=ROOT, env=environment, text=True).split())
    assert "os.rmdir" in patched
    assert patched - LISTED == set()
    assert patched <= set(PATCHES_OF_ISOLATION.split())


def test_isolated_runs_get_no_further_patch(sources: dict[Path, str]) -> None:
    allowed = PATCHES_OF_ISOLATION.split()
    assert names_in(PAGE.partition("## Patches in isolated runs")[2].partition("\n## ")[0]) == set(allowed)
    # A name that the page lists for another use must not come into isolated runs either.
    folders = [ROOT / "litefs_django/deploy" / name for name in ("isolation", "local", "project")]
    modules = [Module(source) for path, source in sources.items() if path.parent in folders]
    patched = {name for module in modules for name in patches(module)}
    assert "sys.addaudithook" in patched
    assert [name for name in patched if not any(f".{each}".endswith(f".{name}") for each in allowed)] == []


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("from a._b import c", "_b"),
        ("request._files", "_files"),
        ("getattr(request, '_files')", "_files"),
        ("vars(request)['_files']", "_files"),
        ("import queue\nclass A(queue.Queue): pass\nclass B(A):\n def _put(self): pass", "_put"),
        ("class A(dict):\n _b: int\n def c(self): self._d = self._b", "_b"),
        ("import time\ntime.sleep = print", "time.sleep"),
        ("import time\nsetattr(time, 'sleep', print)", "time.sleep"),
        ("a.b = print  # type: ignore[method-assign]", "a.b"),
        ("import sys\nsys.setprofile(print)", "sys.setprofile"),
    ],
)
def test_the_search_finds(source: str, name: str) -> None:
    module = Module(source)
    assert unlisted(module, [module]) == [name]


def test_each_name_is_in_use(sources: dict[Path, str]) -> None:
    text = "".join(sources.values())
    assert [name for name in LISTED if name.rpartition(".")[2].removesuffix("*") not in text] == []
