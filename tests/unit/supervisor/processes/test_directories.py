import os
import socket
import stat
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.ipc import shared_mounts
from litefs_django.supervisor.processes.directories import SharedDirectories, _DirectoryProcess
from litefs_django.supervisor.watch import Watch
from litefs_django.system.errors import SupervisorError


def config_of(run_path: Path, **paths: Path) -> Any:
    return SimpleNamespace(directories=paths, run_path=run_path, data_path=run_path, others=[], is_bootstrap=False)


def with_directories(**paths: Path) -> SharedDirectories:
    config = config_of(Path("/nonexistent"), **paths)
    children: Any = None  # no process starts
    return SharedDirectories(config, children)


def test_a_directory_that_a_deploy_cannot_add_leaves_the_node_running(
    tmp_path: Path, logged: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("litefs_django.supervisor.processes.directories._MOUNT_TIMEOUT", 5.0)
    (tmp_path / "file").touch()
    directories = with_directories()
    with ThreadPoolExecutor() as threads:
        request = threads.submit(directories.share, {"directories": {"a": f"{tmp_path}/file/a"}}, print)
        while wait([request], timeout=0.01).not_done:
            directories.ensure_running()
    assert isinstance(request.exception(), SupervisorError)
    assert len(logged) == 1
    assert directories.problems() == []


def test_a_directory_of_the_settings_is_required(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    directories = with_directories(a=tmp_path / "file/a")
    next(directories.mount())
    with pytest.raises(SupervisorError, match="cannot be mounted"):
        directories.ensure_running()


@pytest.mark.parametrize("step", ["open", "seal", "thread"])
def test_a_failed_start_leaves_the_directories_writable_and_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """The errors of the seal and of the thread are fakes."""
    seal = shared_mounts.seal

    def seal_and_fail(path: Path) -> None:
        seal(path)
        raise OSError("half sealed")

    monkeypatch.setattr(os, "geteuid", lambda: 1000)  # root would seal with a mount
    monkeypatch.setattr(Watch, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    if step == "open":
        (tmp_path / "b").touch()
    elif step == "seal":
        monkeypatch.setattr(shared_mounts, "seal", seal_and_fail)
    config = config_of(tmp_path, a=tmp_path / "a", b=tmp_path / "b")
    directories = SharedDirectories(config, Mock())
    next(directories.mount())
    with pytest.raises(RuntimeError if step == "thread" else SupervisorError):
        directories.ensure_running()
    assert (tmp_path / "a").stat().st_mode & stat.S_IWUSR
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor of the listing
            assert descriptor.readlink().parent != tmp_path


def test_a_deploy_waits_while_the_first_copy_makes_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]

    def sleep(seconds: float) -> None:
        now[0] += 40
        if now[0] <= 120:
            shared_mounts.record_change(tmp_path, shared_mounts.COPYING)
        now[0] += 1

    clock = SimpleNamespace(monotonic=lambda: now[0], monotonic_ns=lambda: int(now[0] * 1e9), sleep=sleep)
    for module in ("supervisor.processes.directories", "ipc.shared_mounts"):
        monkeypatch.setattr(f"litefs_django.{module}.time", clock)
    config = config_of(tmp_path)
    reports: list[str] = []
    with pytest.raises(SupervisorError, match="cannot be mounted"):
        SharedDirectories(config, config).share({"directories": {"a": "/a"}}, reports.append)
    assert (len(reports), now[0]) == (2, 164)


@pytest.mark.parametrize("first_fault", ["", "it has died before its first check"])
def test_calls_do_not_wait_for_ever_for_the_next_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first_fault: str
) -> None:
    """A pipe stands for the descriptor of the mount."""
    clock = Mock(**{"monotonic.return_value": 0})
    monkeypatch.setattr("litefs_django.supervisor.processes.directories.time", clock)
    monkeypatch.setattr(shared_mounts, "find_fault", Mock(side_effect=[first_fault, "no answer", "no answer"]))
    process = _DirectoryProcess(Mock(), Mock(), {tmp_path: "media"}, {tmp_path: 0})
    monkeypatch.setattr(process, "_loop", Mock(), raising=False)
    reader, writer = os.pipe2(os.O_NONBLOCK)
    socket.send_fds(process._keepers[tmp_path][0], [b"-"], [writer])
    os.close(writer)
    with open(reader, "rb", buffering=0) as pipe:
        for now, expected in ((0, None), (29, None), (31, b"")):
            clock.monotonic.return_value = now
            process.check()
            assert pipe.read() == expected
    process.close_keepers()
