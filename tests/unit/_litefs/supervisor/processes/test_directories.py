from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django._litefs import shared_mounts
from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.supervisor.processes.directories import SharedDirectories


def with_directories(**paths: Path) -> SharedDirectories:
    config: Any = SimpleNamespace(directories=paths, run_path=Path(os.devnull))
    children: Any = None  # no process starts
    return SharedDirectories(config, children)


def test_a_directory_that_a_deploy_cannot_add_leaves_the_node_running(
    tmp_path: Path, logged: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("litefs_django._litefs.supervisor.processes.directories._MOUNT_TIMEOUT", 5.0)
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


def test_a_deploy_waits_while_the_first_copy_makes_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]

    def sleep(seconds: float) -> None:
        now[0] += 40
        if now[0] <= 120:
            shared_mounts.record_change(tmp_path, shared_mounts.COPYING)
        now[0] += 1

    clock = SimpleNamespace(monotonic=lambda: now[0], monotonic_ns=lambda: int(now[0] * 1e9), sleep=sleep)
    for module in ("supervisor.processes.directories", "shared_mounts"):
        monkeypatch.setattr(f"litefs_django._litefs.{module}.time", clock)
    config: Any = SimpleNamespace(directories={}, run_path=tmp_path)
    reports: list[str] = []
    with pytest.raises(SupervisorError, match="cannot be mounted"):
        SharedDirectories(config, config).share({"directories": {"a": "/a"}}, reports.append)
    assert (len(reports), now[0]) == (2, 164)
