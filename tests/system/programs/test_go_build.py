"""Building LiteFS with the real Go."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from litefs_django.litefs.install import build
from litefs_django.litefs.install.binary import VERSION
from litefs_django.system.errors import BinaryError
from tests.support.machine import wait_until
from tests.unit.litefs.install.conftest import script

BUILD = """
import sys
from pathlib import Path
from litefs_django.litefs.install.build import build
build(Path(sys.argv[1]))
"""


def compiling_processes(builder: int) -> list[psutil.Process]:
    """Return the builder's descendants if Go's compiler is among them."""
    processes = psutil.Process(builder).children(recursive=True)
    with suppress(psutil.NoSuchProcess):
        if any(process.name() == "compile" for process in processes):
            return processes
    return []


@pytest.mark.exhaustive
def test_replaces_the_target_with_the_same_bytes_in_any_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build.build(target := tmp_path / "litefs")
    built = target.read_bytes()
    script(target, "echo the old one")
    for name, value in {
        "CGO_ENABLED": "1",
        "GO111MODULE": "off",
        "GOAMD64": "v3",
        "GOARCH": "mips",
        "GOFLAGS": "-mod=vendor -race",
        "GOOS": "windows",
        "GOROOT": "/nonexistent",
        "GOTOOLCHAIN": "go1.99.0",
        "GOWORK": "/nonexistent/go.work",
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(build, "_PROGRESS_INTERVAL", 0.05)
    lines: list[str] = []
    build.build(target, lines.append)
    assert target.read_bytes() == built
    assert lines[0].startswith(f"Building LiteFS {VERSION} for linux/")
    assert lines[1].startswith("go: still building after ")
    assert list(tmp_path.iterdir()) == [target]


@pytest.mark.parametrize(
    ("hash_in_go_sum", "message"), [("h1:" + "A" * 43 + "=", "SECURITY ERROR"), (None, "missing go.sum entry")]
)
def test_modules_are_verified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hash_in_go_sum: str | None, message: str
) -> None:
    (tmp_path / "target").mkdir()
    tampered = shutil.copytree(build.GO_MODULE, tmp_path / "go")
    lines = (tampered / "go.sum").read_text().splitlines()
    (index,) = (i for i, line in enumerate(lines) if line.startswith(f"github.com/superfly/litefs {VERSION} "))
    lines[index : index + 1] = [f"{lines[index].rpartition(' ')[0]} {hash_in_go_sum}"] if hash_in_go_sum else []
    (tampered / "go.sum").write_text("\n".join(lines) + "\n")
    monkeypatch.setattr(build, "GO_MODULE", tampered)
    with pytest.raises(BinaryError, match=message):
        build.build(tmp_path / "target" / "litefs")
    assert not list((tmp_path / "target").iterdir())


@pytest.mark.exhaustive
def test_without_a_home_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Go gets temporary caches, and GOPROXY is kept."""
    for name in ("GOCACHE", "GOMODCACHE", "GOPATH", "HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("GOPROXY", "off")
    (tmp_path / "temporary").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "temporary"))
    with pytest.raises(BinaryError, match="module lookup disabled by GOPROXY=off"):
        build.build(tmp_path / "litefs")
    assert not list((tmp_path / "temporary").iterdir())


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_interrupted(tmp_path: Path, number: signal.Signals) -> None:
    (tmp_path / "target").mkdir()
    # An empty cache makes the build take long enough.
    environment = {**os.environ, "GOCACHE": str(tmp_path / "cache"), "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-c", BUILD, str(tmp_path / "target" / "litefs")]
    with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as builder:
        processes = wait_until(partial(compiling_processes, builder.pid), "Go compiles")
        builder.send_signal(number)
        assert builder.wait(30)
    assert not psutil.wait_procs(processes, timeout=30)[1]
    assert not (tmp_path / "target" / "litefs").exists()
    if number == signal.SIGINT:
        assert {path.name for path in tmp_path.iterdir()} == {"cache", "target"}
        assert not list((tmp_path / "target").iterdir())
