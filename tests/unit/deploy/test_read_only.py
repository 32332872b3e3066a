"""The advice for a write into the read-only release. tests/cluster and tests/system show the kernel's part."""

import subprocess
import sys
from pathlib import Path

import pytest

from litefs_django.deploy import read_only
from tests.unit.deploy.disk import read, write

INSTALLED = dict.fromkeys(
    ["manage.py", "litefs_settings.py", "shop/views.py", "data/seed.json", "bills/2026/a.html"], ""
)
_PROGRAM = """
import os, sqlite3, sys, tempfile
from pathlib import Path
from litefs_django.deploy import read_only

release = Path(sys.argv[1])
os.chdir(release / "site")
exec(sys.argv[2])
for statement in sys.argv[3:]:
    try:
        exec(statement)
        print("done")
    except OSError as error:
        print(type(error).__name__)
"""


def run(release: Path, start: str, *statements: str) -> tuple[list[str], str]:
    command = [sys.executable, "-c", _PROGRAM, str(release), start, *statements]
    ended = subprocess.run(command, capture_output=True, text=True, check=True)
    return ended.stdout.split(), ended.stderr


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("charts/2027/a.png", '"SHARED_DIRECTORIES", []).extend(["charts"])'),
        ("data/seed.json", '"SHARED_DIRECTORIES", []).extend(["data"])'),
        ("data/exports/ada/a.csv", '"SHARED_DIRECTORIES", []).extend(["data/exports"])'),
        ("bills/2026/b.html", '"SHARED_DIRECTORIES", []).extend(["bills"])'),
        ("data/2027/01/a.pdf", '"SHARED_DIRECTORIES", []).extend(["data"])'),
        ("var/site.log", '"DIRECTORIES", []).extend(["var"])'),
        ("cache/0a/value", '"DIRECTORIES", []).extend(["cache"])'),
        ("queue/jobs.sqlite3", "to DATABASES"),
        ("shop/report.pdf", "to a directory without code"),
        ("debug.log", "to a directory without code"),
        ("a\nb/c", "to a directory without code"),
    ],
)
def test_the_advice_fits_the_file(tmp_path: Path, name: str, advice: str) -> None:
    project = write(tmp_path, INSTALLED)
    assert advice in read_only.advise(project / name, project)


def test_the_lines_can_be_pasted_into_any_settings(tmp_path: Path) -> None:
    settings: dict[str, object] = {}
    for name in ("charts/a.png", "logs/a"):
        for line in read_only.advise(tmp_path / name, tmp_path).splitlines()[1:]:
            exec(line.strip(), settings)
    assert settings["LITEFS_DEPLOY"] == {"SHARED_DIRECTORIES": ["charts"], "DIRECTORIES": ["logs"]}


def test_a_local_copy(tmp_path: Path) -> None:
    site = write(tmp_path / "site", INSTALLED | {"shipped.db": ""})
    refused = ["open('manage.py', 'a')", "os.remove('manage.py')", "os.mkdir('new')", "sqlite3.connect('data/a.db')"]
    refused += [f"open('shop/{number}\\n', 'w')" for number in range(3)]
    allowed = ["open('bills/a', 'w')", "os.makedirs('shop', exist_ok=True)", "sqlite3.connect('shipped.db')"]
    start = "read_only.protect_copy(release / 'site', [release / 'site/bills'])"
    results, log = run(tmp_path, start, *refused, *allowed)
    assert results == ["PermissionError"] * len(refused) + ["done"] * len(allowed)
    assert set(read(site)) == {*INSTALLED, "shipped.db", "bills/a"}
    assert log.count("Cannot write 'shop/0\\n'") == log.count("Cannot write 'shop/") == 1
    assert '.extend(["new"])' in log


def test_a_machine(tmp_path: Path) -> None:
    write(tmp_path, {"site/manage.py": "", "home/old/a": ""})
    start = "home = release / 'home'; read_only.watch_machine(release, home)"
    allowed = ["(home / '.cache').mkdir()", "(home / 'old/b').touch()", "tempfile.TemporaryFile()"]
    allowed += ["(home / 'site.log').touch()", "os.rename(home / 'site.log', home / 'site.log.1')"]
    allowed.append("os.open('b', os.O_CREAT, dir_fd=os.open(release, os.O_RDONLY))")
    assert run(tmp_path, start, *allowed) == (["done"] * len(allowed), "")
    results, log = run(tmp_path, start, "(home / 'bills').mkdir()", "os.mkdir('charts')")
    assert results[0] == "PermissionError"
    assert '.extend(["charts"])' in log
