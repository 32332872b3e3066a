"""Files that the site has written on one node, and the directories below STATIC_ROOT that share them."""

import json
import os
from dataclasses import asdict
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import health
from litefs_django.deploy.on_machine.site_files.unshared import Unshared, find_in_release, find_unshared_static
from tests.support.machine import wait_until
from tests.unit.deploy.disk import Disk, read, write


def after_installing(directory: Path) -> int:
    """Return a time after that of the existing files, and before that of later ones."""
    clock = directory.with_name("clock")
    clock.touch()
    since = clock.stat().st_ctime_ns
    wait_until(lambda: clock.write_text("tick") and clock.stat().st_ctime_ns > since, "the clock has advanced")
    return since


def test_a_copied_disk_has_no_written_files(tmp_path: Path) -> None:
    release = write(tmp_path / "release", {"installed": "", "site/manage.py": "", "static/a.css": ""})
    for path in release.rglob("*"):
        os.utime(path, (1000, 1000))  # as rsync or tar leave them, with a new ctime
    assert find_in_release(release) == []
    write(release, {"static/charts/a.png": ""})
    assert [found.directory for found in find_in_release(release)] == ["STATIC_ROOT/charts"]


@pytest.mark.parametrize(("digests", "is_flaw"), [(["a", "a"], False), (["a", "b"], True), (["a", None], True)])
def test_a_static_file_that_a_machine_lacks_is_a_flaw(digests: list[str | None], is_flaw: bool) -> None:
    lists = [[asdict(Unshared("STATIC_ROOT/CACHE", "a.css", each, is_own=True))] if each else [] for each in digests]
    cluster = Mock(deploy=Mock(data_nodes=lists))
    cluster.each.return_value = dict(enumerate(map(json.dumps, lists)))
    found = health._check_unshared(cluster, [])
    assert (len(found.flaws), len(found.warnings)) == ((1, 0) if is_flaw else (0, 1))


@pytest.mark.slow
def test_sharing_keeps_the_static_files_of_the_running_release(tmp_path: Path) -> None:
    disk = Disk(tmp_path / "web1", tmp_path / "state")
    write(disk.install("old").with_name("static"), {"CACHE/old.css": "old"})
    disk.switch("old")
    build = 'mkdir -p "${0%/*}/static/CACHE"; printf new > "${0%/*}/static/CACHE/new.css"'
    shared = {"STATIC_ROOT/CACHE": "STATIC_ROOT/CACHE"}
    site = disk.install("new", build=build, shared=shared)
    link = site.with_name("static") / "CACHE"
    assert link.resolve().is_relative_to(disk.state)
    assert read(link) == {"old.css": "old", "new.css": "new"}
    with pytest.raises(DeployError, match=r"BUILD has created STATIC_ROOT/CACHE/new\.css"):
        disk.install("next", build=build.replace("printf new", "printf next"), shared=shared)
    assert read(link) == {"old.css": "old", "new.css": "new"}


def test_no_line_that_the_settings_would_refuse(tmp_path: Path) -> None:
    static = write(tmp_path / "static", {"admin/a.css": ""})
    since = after_installing(static)
    write(static, {".webassets-cache/a": "", "my charts/a.png": ""})
    assert [(each.directory, each.is_own) for each in find_unshared_static(static, since)] == [
        ("STATIC_ROOT/my charts", False)
    ]
