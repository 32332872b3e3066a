"""The directory for the metrics. With real nodes: tests/cluster/run/test_metrics.py."""

import os
from pathlib import Path
from typing import Any

import pytest

from litefs_django.conf.parse import parse_settings
from litefs_django.supervisor.start.application_files import _prepare_metrics
from tests.unit.configuring import TWO_NODES


def prepare(run_path: Path, **litefs: Any) -> None:
    _prepare_metrics(parse_settings({**TWO_NODES, "RUN_PATH": run_path, **litefs}, {}))


@pytest.fixture(autouse=True)
def no_directory_of_the_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", "restored after the test")
    monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR")


def test_directory_is_emptied(tmp_path: Path) -> None:
    """It remains the same directory, because it may be a mount."""
    directory = tmp_path / "metrics"
    (directory / "lost+found").mkdir(parents=True)
    (directory / "counter_1.db").touch()
    inode = directory.stat().st_ino
    prepare(tmp_path, METRICS={})
    assert [path.name for path in directory.iterdir()] == ["lost+found"]
    assert directory.stat().st_ino == inode
    assert directory.stat().st_mode & 0o7777 == 0o1777
    assert os.environ["PROMETHEUS_MULTIPROC_DIR"] == str(directory)


def test_without_the_setting(tmp_path: Path) -> None:
    prepare(tmp_path)
    assert "PROMETHEUS_MULTIPROC_DIR" not in os.environ
    assert not (tmp_path / "metrics").exists()


def test_directory_of_the_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", "/chosen")
    prepare(tmp_path, METRICS={})
    assert os.environ["PROMETHEUS_MULTIPROC_DIR"] == "/chosen"
    assert not (tmp_path / "metrics").exists()
