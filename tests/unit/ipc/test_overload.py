import os
import time
from pathlib import Path

import pytest

from litefs_django.ipc import overload
from litefs_django.ipc.overload import Overload


def record_as(pid: int, run_path: Path, state: Overload) -> Path:
    overload.record(run_path, state.refused, state.seconds_by_view, state.hanging)
    directory = run_path / overload.DIRECTORY
    return (directory / f"{os.getpid()}.json").rename(directory / f"{pid}.json")


def test_the_last_reports_of_all_processes_add_up(tmp_path: Path) -> None:
    record_as(0, tmp_path, Overload(3, {"home": 1.0, "search": 2.0}, {"pay": 1}))
    overload.record(tmp_path, 100, {"old": 9.0}, {})
    overload.record(tmp_path, 4, {"search": 5.0}, {"pay": 2, "home": 0})
    found = overload.read(tmp_path)
    assert found == Overload(7, {"search": 7.0, "home": 1.0}, {"pay": 3})
    assert list(found.seconds_by_view) == ["search", "home"]


@pytest.mark.parametrize("age", [21, -3600])
@pytest.mark.parametrize("by_reader", [True, False])
def test_a_report_expires_and_is_removed(tmp_path: Path, age: int, by_reader: bool) -> None:
    path = record_as(0, tmp_path, Overload(3))
    os.utime(path, (time.time() - age,) * 2)
    if by_reader:
        assert overload.read(tmp_path) == Overload()
    else:
        overload.record(tmp_path, 1, {}, {})
    assert not path.exists()


def test_another_user_can_read_a_report(tmp_path: Path) -> None:
    previous = os.umask(0o077)
    try:
        assert record_as(0, tmp_path, Overload(1)).stat().st_mode & 0o044 == 0o044
    finally:
        os.umask(previous)


def test_a_missing_run_path_is_no_error(tmp_path: Path) -> None:
    overload.record(tmp_path / "missing", 1, {}, {})
    assert overload.read(tmp_path / "missing") == Overload()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("content", ["", "[]", '{"refused": null}', '{"refused": 1, "hanging": {"a": "b"}}', "\xff"])
def test_a_damaged_file_is_skipped(tmp_path: Path, content: str) -> None:
    overload.record(tmp_path, 2, {}, {})
    (tmp_path / overload.DIRECTORY / "0.json").write_text(content, "latin-1")
    assert overload.read(tmp_path) == Overload(2)


def test_many_views_with_any_names_make_a_small_file(tmp_path: Path) -> None:
    views = {f"{'😀' * 500}\n\udc80{number}": float(number) for number in range(1000)}
    overload.record(tmp_path, 1, views, dict.fromkeys(views, 1))
    names = list(overload.read(tmp_path).seconds_by_view)
    assert len(names) == 20
    assert names[0] == f"...{'😀' * 72}??999"
