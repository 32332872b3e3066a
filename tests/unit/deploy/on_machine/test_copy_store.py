"""The store of the kept copies, and the thread that starts the daily one. The disk's size is a fake."""

import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from litefs_django.deploy import layout
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.common.kept_copy import BEFORE_MIGRATION, DAILY, MANIFEST, KeptCopy
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import daily_copy
from litefs_django.deploy.on_machine.copy_store import CopyStore
from litefs_django.deploy.this_site import here


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A disk of 1,000 bytes, of which the node wants 100 to be free. `other` is used by other files."""
    for name, value in vars(here).items():
        if isinstance(value, Path):
            monkeypatch.setattr(here, name, tmp_path / name)
    monkeypatch.setattr(layout, "SPARE_SPACE", 0)
    disk = SimpleNamespace(other=0)

    def usage(path: Path) -> SimpleNamespace:
        copied = sum(file.stat().st_size for file in here.COPIES.rglob("db"))
        return SimpleNamespace(total=1000, free=1000 - disk.other - copied)

    monkeypatch.setattr("shutil.disk_usage", usage)
    return disk


pytestmark = pytest.mark.usefixtures("disk")


def add(second: int, size: int = 1, kind: str = DAILY) -> KeptCopy:
    store = CopyStore()
    with store.locked():
        store.make_room(size)
        store.incomplete.mkdir()
        (store.incomplete / "db").write_bytes(b"x" * size)
        return store.add(kind, second, {"db": 1})


def seconds() -> list[int]:
    return sorted(copy.second for copy in CopyStore().read_all())


def test_seven_of_each_kind_stay() -> None:
    add(0, kind=BEFORE_MIGRATION)
    for second in range(1, 10):
        add(second)
    assert seconds() == [0, *range(3, 10)]
    assert here.COPIES.stat().st_mode & 0o777 == 0o700


def test_the_budget() -> None:
    add(0, 60, BEFORE_MIGRATION)
    for second in range(1, 5):
        add(second, 60)
    assert seconds() == [0, 3, 4]
    with pytest.raises(DeployError, match="may use a tenth of the disk"):
        add(5, 101)


def test_the_node_keeps_its_space_and_the_newest_copy(disk: SimpleNamespace) -> None:
    for second in range(3):
        add(second, 50)
    disk.other = 750
    with pytest.raises(DeployError):
        add(3, 101)
    assert seconds() == [0, 1, 2]
    add(3, 50)
    assert seconds() == [3]
    disk.other = 950
    with pytest.raises(DeployError):
        add(4, 50)
    with CopyStore().locked():
        CopyStore().prune()
    assert seconds() == [3]


def test_old_copies_leave_the_space_for_a_restore(disk: SimpleNamespace) -> None:
    disk.other = 700
    for second in range(3):
        add(second, 50)
    assert seconds() == [1, 2]


def test_an_unfinished_restore_keeps_its_source() -> None:
    source = add(0, 100)
    here.INTENT.write_text(Intent(action="restore", target="a", moment=source.name).as_json())
    add(1, 100)
    add(2, 100)
    assert seconds() == [0, 2]


@pytest.mark.parametrize("second", [6, 7])
def test_a_copy_replaces_another_and_displaces_none(second: int) -> None:
    *_, old = (add(earlier) for earlier in range(7))
    store = CopyStore()
    with store.locked():
        store.incomplete.mkdir()
        (store.incomplete / "db").write_text("later")
        copy = store.replace(old, second, {"db": 2})
    assert seconds() == [*range(6), second]
    assert store.find(copy.name) == copy
    assert (here.COPIES / copy.name / "db").read_text() == "later"


def test_only_a_complete_copy_counts() -> None:
    (here.COPIES / ".pending").mkdir(parents=True)
    CopyStore().incomplete.mkdir()
    assert seconds() == []
    copy = add(1)
    assert sorted(os.listdir(here.COPIES)) == [".lock", copy.name]


def test_a_damaged_copy_is_refused(tmp_path: Path) -> None:
    copy = add(0)
    (here.COPIES / copy.name / "db").write_text("y")
    with pytest.raises(DeployError, match="db has the wrong checksum"):
        CopyStore().extract(copy, tmp_path)
    (here.COPIES / copy.name / MANIFEST).write_bytes(b"\xff{")
    (here.COPIES / "notes.txt").touch()
    assert seconds() == []


def install_task(script: str) -> None:
    here.RUN.mkdir(exist_ok=True)
    here.CURRENT.mkdir(exist_ok=True)
    here.SERVER_STATUS.write_text("serving a 1")
    (here.CURRENT / "run").write_text(f"#!/bin/sh\necho >> {here.CURRENT}/runs\n{script}")
    (here.CURRENT / "run").chmod(0o700)


@pytest.fixture
def without_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_FIRST_DELAY", "_FIRST_RETRY", "_POLL_INTERVAL"):
        monkeypatch.setattr(daily_copy, name, 0)


@pytest.mark.usefixtures("without_delays")
def test_repeated_failures_are_reported_until_there_is_a_copy() -> None:
    install_task("echo a line; echo 'CommandError: The disk is full.' >&2; exit 1")
    daily = daily_copy.DailyCopy("web1", has_backup=False)
    for _ in range(3):
        assert daily.problems() == []
        daily.step()
    (problem,) = daily.problems()
    assert problem.message == "The daily copy of the databases fails on web1: The disk is full."
    add(int(time.time()))
    daily.step()
    assert daily.problems() == []


@pytest.mark.usefixtures("without_delays")
@pytest.mark.parametrize(
    ("hours", "state", "has_backup", "runs"),
    [
        (25, "serving", False, True),
        (-50, "serving", False, True),
        (23, "serving", False, False),
        (25, "serving", True, False),
        (25, "held", False, False),
        (25, "starting", False, False),
    ],
)
def test_when_a_copy_is_due(hours: int, state: str, has_backup: bool, runs: bool) -> None:
    install_task("")
    here.SERVER_STATUS.write_text(f"{state} a 1")
    add(int(time.time()) - hours * 3600)
    daily_copy.DailyCopy("web1", has_backup=has_backup).step()
    assert (here.CURRENT / "runs").exists() == runs


@pytest.mark.usefixtures("without_delays")
def test_a_copy_gives_way_to_a_deploy_and_does_not_hang(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daily_copy, "_REPORTED_FAILURES", 1)
    install_task(f"touch {here.LOCK_TOKEN}; exec sleep 1000")
    daily = daily_copy.DailyCopy("web1", has_backup=False)
    daily.step()
    assert daily.problems() == []
    here.LOCK_TOKEN.unlink()
    install_task("exec sleep 1000")
    monkeypatch.setattr(daily_copy, "_TIMEOUT", 0)
    daily.step()
    assert "has not finished" in daily.problems()[0].message
