"""Files that the site has written on one node, and the directories below STATIC_ROOT that share them."""

from __future__ import annotations

import json
import os
from dataclasses import asdict
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import health
from litefs_django.deploy.on_machine.site_files.unshared import (
    Unshared,
    adding_line,
    find_in_release,
    find_unshared,
    find_unshared_static,
)
from tests.support.machine import wait_until
from tests.unit.deploy.disk import Disk, read, write

INSTALLED = {"manage.py": "", "shop/views.py": "", "data/seed.json": ""}


def after_installing(directory: Path) -> int:
    """Return a time after that of the existing files, and before that of later ones."""
    clock = directory.with_name("clock")
    clock.touch()
    since = clock.stat().st_ctime_ns
    wait_until(lambda: clock.write_text("tick") and clock.stat().st_ctime_ns > since, "the clock has advanced")
    return since


@pytest.mark.parametrize(
    ("name", "directory", "fix"),
    [
        ("charts/2027/a.png", "charts", '"SHARED_DIRECTORIES", []).extend(["charts"])'),
        ("data/seed.json", "data", '"SHARED_DIRECTORIES", []).extend(["data"])'),
        ("logs/site.log", "logs", '"DIRECTORIES", []).extend(["logs"])'),
        ("queue/jobs.sqlite3", "queue", "SQLite files cannot be shared."),
        ("shop/report.pdf", "shop", "to a separate directory"),
    ],
)
def test_the_fix_fits_the_file(tmp_path: Path, name: str, directory: str, fix: str) -> None:
    project = write(tmp_path / "site", INSTALLED)
    since = after_installing(project)
    write(project, {"shop/__pycache__/views.pyc": ""})
    assert find_unshared(project, project, since) == []
    write(project, {name: "new"})
    (found,) = find_unshared(project, project, since)
    assert found.directory == directory
    assert fix in found.describe("litefs_settings.py")


def test_a_copied_disk_has_no_written_files(tmp_path: Path) -> None:
    release = write(tmp_path / "release", {"files.json": "", "site/manage.py": "", "static/a.css": ""})
    for path in release.rglob("*"):
        os.utime(path, (1000, 1000))  # as rsync or tar leave them, with a new ctime
    assert find_in_release(release, release / "site") == []
    write(release, {"static/charts/a.png": ""})
    assert [found.directory for found in find_in_release(release, release / "site")] == ["STATIC_ROOT/charts"]


@pytest.mark.parametrize(("digests", "is_flaw"), [(["a", "a"], False), (["a", "b"], True), (["a", None], True)])
def test_a_static_file_that_a_machine_lacks_is_a_flaw(digests: list[str | None], is_flaw: bool) -> None:
    lists = [[asdict(Unshared("STATIC_ROOT/CACHE", "a.css", each, is_own=True))] if each else [] for each in digests]
    cluster = Mock(deploy=Mock(data_nodes=lists))
    cluster.each.return_value = dict(enumerate(map(json.dumps, lists)))
    found = health._check_unshared(cluster)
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


def test_the_fix_fits_all_files_of_the_directory(tmp_path: Path) -> None:
    project = write(tmp_path / "site", INSTALLED)
    since = after_installing(project)
    names = ["cache/0a/a.val", "cache/cache.db", "var/a.log", "var/bills/a.pdf", "logs/a.log.2027-01-04_03"]
    write(project, dict.fromkeys(names, ""))
    fixes = {each.directory: each.fix("")[1] for each in find_unshared(project, project, since)}
    lines = {"var": [adding_line("SHARED_DIRECTORIES", ["var"])], "logs": [adding_line("DIRECTORIES", ["logs"])]}
    assert fixes == {"cache": [], **lines}


def test_no_line_that_the_settings_would_refuse(tmp_path: Path) -> None:
    static = write(tmp_path / "static", {"admin/a.css": ""})
    since = after_installing(static)
    write(static, {".webassets-cache/a": "", "my charts/a.png": ""})
    assert [(each.directory, each.fix("")[1]) for each in find_unshared_static(static, since)] == [
        ("STATIC_ROOT/my charts", [])
    ]
