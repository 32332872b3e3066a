"""When files of RUN_PATH cannot be restored. On real nodes: tests/faults/test_run_files.py."""

import itertools
import resource
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.standby.received_file import NAME, ReceivedFile, ReceivedFileWriter
from litefs_django.supervisor import run_files
from litefs_django.supervisor.run_files import RunFiles
from litefs_django.system.errors import SupervisorError
from tests.support.machine import wait_until


@pytest.fixture
def run_path(tmp_path: Path) -> Path:
    (path := tmp_path / "parent" / "run").mkdir(parents=True)
    (path / "litefs.yml").write_text("own")
    return path


def test_only_a_changed_directory_is_searched(run_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def has_clock_ticked() -> bool:
        run_path.parent.touch()
        return run_path.parent.stat().st_ctime_ns > run_path.stat().st_ctime_ns

    files = RunFiles(run_path, {})
    search = Mock(wraps=files._create_missing)
    monkeypatch.setattr(files, "_create_missing", search)
    monkeypatch.setattr(run_files, "time", Mock(monotonic=itertools.count().__next__))
    for _ in range(20):
        files.restore()
    assert search.call_count == 4
    wait_until(has_clock_ticked, "a change gets a later time")
    (run_path / "litefs.yml").unlink()
    files.restore()
    assert (run_path / "litefs.yml").read_text() == "own"


def test_an_error_is_reported_until_it_ends(run_path: Path) -> None:
    files = RunFiles(run_path, {})
    shutil.rmtree(run_path.parent)
    run_path.parent.write_text("in the way")
    files.restore()
    assert "cannot be created (Not a directory)" in files.problems()[0].message
    run_path.parent.unlink()
    files.restore()
    assert not files.problems()
    assert (run_path / "litefs.yml").read_text() == "own"


@pytest.mark.parametrize("size", [100, 500_000])
def test_a_file_that_fits_only_in_part_is_not_kept(run_path: Path, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A limit on the size of files causes a short write, as a full disk does."""
    monkeypatch.setattr(run_files, "logger", Mock())  # the limit also applies to the captured output
    path = run_path / "litefs.yml"
    path.write_bytes(bytes(size))
    files = RunFiles(run_path, {})
    path.unlink()
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size // 2, hard))
    try:
        files.restore()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert not path.exists()
    assert files.problems()
    files.restore()
    assert path.read_bytes() == bytes(size)


def test_a_directory_that_others_can_change_is_refused(run_path: Path) -> None:
    received = ReceivedFileWriter(run_path)
    files = RunFiles(run_path, {NAME: received.create_again})
    shutil.rmtree(run_path)
    run_path.mkdir()
    run_path.chmod(0o777)
    (run_path / "litefs.yml").write_text("foreign")
    with pytest.raises(SupervisorError, match="is not safe"):
        files.restore()


def test_commits_still_wait_with_a_new_file(run_path: Path) -> None:
    received = ReceivedFileWriter(run_path)
    received.begin(7)
    files = RunFiles(run_path, {NAME: received.create_again})
    (run_path / NAME).unlink()
    files.restore()
    assert ReceivedFile(run_path).grant() == 7
