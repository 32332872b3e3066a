"""The files of a first deploy, and the report of those that the site has written on the machines."""

import io
import os
import re
import sqlite3
import tarfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.management.base import OutputWrapper

from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.cluster_status import Node, Status
from litefs_django.deploy.rollout import first_data, written_files
from tests.unit.deploy.checkout import FIRST, Checkout
from tests.unit.deploy.disk import Disk, read, write

RELEASE: Any = SimpleNamespace(id="new", directories=["src/data"], shared={})
DEPLOY = DeploySettings(domains=[], machines={}, directories=["data/"], env_file="data/secrets")


class Disks(Cluster):
    def __init__(self, *disks: Disk) -> None:
        self.output = io.StringIO()
        output = OutputWrapper(self.output)
        self.console = Console(output, output, is_interactive=False, verbosity=1)
        super().__init__(DEPLOY, self.console)
        self.machines = list(disks)
        self.status = Status(nodes=[Node(name=disks[0].name, role="primary")])

    def wait_until_healthy(self, *arguments: object, **options: object) -> None:
        pass


@pytest.mark.slow
def test_the_question_about_written_files(tmp_path: Path) -> None:
    one, two = (Disk(tmp_path / f"web{n}", tmp_path / f"state{n}") for n in (1, 2))
    write(one.install_old("old"), {"invoices/2026/1": "", "invoices/\udcff": "", "logs/a.log": ""})
    write(two.state, {"rescued/x/site/invoices/2": ""})
    project = write(tmp_path / "checkout", {"manage.py": "", "litefs_settings.py": ""})
    cluster = Disks(one, two)

    def check(id: str, **fields: Any) -> None:
        for disk in (one, two):
            disk.facts = Mock(is_too_old=True)
            disk.install(id, **fields)
        written_files.check_hidden(cluster, cluster.console, Mock(id=id), project)

    with pytest.raises(DeployError) as refusal:
        check("new")
    assert "web1: 3 files: 'invoices/2026/1', 'invoices/\\udcff', 'logs/a.log'\n  web2: 1 file: " in str(refusal.value)
    pasted: dict[str, list[str]] = {}
    for line in re.findall(r" +(LITEFS_DEPLOY.*)", str(refusal.value)):
        exec(line, {"LITEFS_DEPLOY": pasted})
    assert pasted == {"SHARED_DIRECTORIES": ["invoices"], "DIRECTORIES": ["logs"]}
    check("listed", directories=["logs"], shared={"invoices": "invoices"})


def test_the_question_about_a_directory_that_is_no_longer_listed(tmp_path: Path) -> None:
    console = Disks(Disk(tmp_path / "web1", tmp_path / "state")).console
    deployed = Mock(directories=["logs", "data/a"])
    written_files.check_unlisted(Mock(), console, deployed, Mock(directories=["logs"], shared={"data": "data"}))
    with pytest.raises(DeployError, match="no longer has data/a, so"):
        written_files.check_unlisted(Mock(), console, deployed, Mock(directories=["logs", "data/a/b"], shared={}))


def test_other_files_are_not_copied_as_uploads(tmp_path: Path) -> None:
    write(tmp_path / "data", dict.fromkeys(["a", "scans/b", "scans.txt", "site.db", "site.db-wal", "secrets"], ""))
    site = Mock(project=tmp_path, deploy=replace(DEPLOY, directories=[]))
    directories = first_data.LocalDirectories(site, tmp_path, [tmp_path / "data/site.db"])
    data = first_data.LocalData({}, tmp_path / "data", directories, ["scans/"])
    data.copy_to(Mock(), primary := Mock(), Mock(shared={}, shares_uploads=False), tmp_path, Mock())
    with tarfile.open(primary.change.call_args.kwargs["data"]) as archive:
        assert archive.getnames() == [".", "./a", "./scans.txt"]


def test_links_among_the_uploads(tmp_path: Path) -> None:
    write(tmp_path, {"media/.env": "an upload", "elsewhere/a": ""})
    for name, target in {"linked": "../elsewhere", "up": ".."}.items():
        (tmp_path / "media" / name).symlink_to(target)
    site = Mock(project=tmp_path, deploy=replace(DEPLOY, directories=[]))
    data = first_data.LocalData({}, tmp_path / "media", first_data.LocalDirectories(site, tmp_path, []))
    primary = Mock()
    data.copy_to(Mock(), primary, Mock(shared={}, shares_uploads=False), tmp_path, Mock())
    with tarfile.open(primary.change.call_args.kwargs["data"]) as archive:
        assert archive.getnames() == [".", "./.env", "./linked", "./linked/a"]


@pytest.mark.parametrize("key", ["uploads", "shared_directories"])
def test_a_shared_directory_keeps_its_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str) -> None:
    write(tmp_path, dict.fromkeys(["media/d/a", "static/none.png", "elsewhere/a"], ""))
    monkeypatch.setattr(first_data, "is_static_file", lambda path: path.name == "none.png")
    links = {"d/absolute": tmp_path / "media/d/a", "inner": "d", "broken": "no", "static": "../static/none.png"}
    for name, target in links.items():
        (tmp_path / "media" / name).symlink_to(str(target))
    names = [] if key == "uploads" else ["media"]
    site = Mock(project=tmp_path, deploy=replace(DEPLOY, directories=[], shared_directories=names))
    directories = first_data.LocalDirectories(site, tmp_path, [])
    data = first_data.LocalData({}, None if names else tmp_path / "media", directories)
    release = Mock(shared={name: name for name in names}, directories=[], shares_uploads=True)
    data.copy_to(Mock(), Mock(), release, tmp_path, Mock())
    with tarfile.open(next(tmp_path.glob("*.tar"))) as archive:
        copied = {Path(entry.name).name: entry.linkname for entry in archive if not entry.isdir()}
    assert copied == {"a": "", "absolute": "a", "inner": "d", "broken": "no", "static": ""}
    (tmp_path / "media/outer").symlink_to("inner/../../elsewhere")
    with pytest.raises(DeployError, match="media/outer leads out of"):
        data.copy_to(Mock(), Mock(), release, tmp_path, Mock())


def test_links_to_private_files_are_not_copied_as_uploads(tmp_path: Path) -> None:
    write(tmp_path, dict.fromkeys(["media/a", "data/b", "data/secrets", "data/site.db", "data/site.db-wal"], ""))
    for name, target in {"data": "../data", "variables": "../data/secrets"}.items():
        (tmp_path / "media" / name).symlink_to(target)
    site = Mock(project=tmp_path, deploy=replace(DEPLOY, directories=[]))
    directories = first_data.LocalDirectories(site, tmp_path, [tmp_path / "data/site.db"])
    data = first_data.LocalData({}, tmp_path / "media", directories)
    primary = Mock()
    data.copy_to(Mock(), primary, Mock(shared={}, shares_uploads=False), tmp_path, Mock())
    with tarfile.open(primary.change.call_args.kwargs["data"]) as archive:
        assert archive.getnames() == [".", "./a", "./data", "./data/b"]


@pytest.mark.parametrize("target", ["../not_mounted", "2023"])
def test_a_broken_link_among_the_uploads_stops_the_copy(tmp_path: Path, target: str) -> None:
    write(tmp_path, {"media/pictures/a": ""})
    (tmp_path / "media/pictures/2023").symlink_to(target)
    site = Mock(project=tmp_path, deploy=replace(DEPLOY, directories=[]))
    directories = first_data.LocalDirectories(site, tmp_path, [])
    data = first_data.LocalData({"default": tmp_path / "db.sqlite3"}, tmp_path / "media", directories)
    primary = Mock()
    with pytest.raises(DeployError, match="pictures/2023 among the uploads leads nowhere"):
        data.copy_to(Mock(), primary, Mock(shared={}, shares_uploads=False), tmp_path, Mock())
    assert primary.mock_calls == []


def test_an_error_names_the_list_of_its_directory(tmp_path: Path) -> None:
    write(tmp_path, {"reports/a": ""})
    site = Mock(project=tmp_path, deploy=replace(DEPLOY, directories=[], shared_directories=["reports"]))
    data = first_data.LocalData({}, None, first_data.LocalDirectories(site, tmp_path, []))
    release = Mock(directories=[], shared={"reports": "reports"})
    with pytest.raises(DeployError, match=r'"SHARED_DIRECTORIES"\] cannot be copied'):
        data.copy_to(Mock(), Mock(), release, tmp_path / "missing", Mock())


@pytest.mark.exhaustive
def test_the_project_is_not_copied_as_uploads(checkout: Checkout) -> None:
    checkout.add({"shop/settings.py": 'MEDIA_ROOT, MEDIA_URL = BASE_DIR, "/media/"'})
    checkout.manage("migrate")
    assert "code and secrets would be copied" in checkout.deploy(*FIRST, "--copy-data").refusal
    assert checkout.deploy(*FIRST, "--no-copy-data").has_begun


@pytest.mark.exhaustive
def test_copy_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    local = tmp_path / "checkout/src/data"
    monkeypatch.setattr(first_data, "local_databases", lambda: {"default": local / "site.db"})
    site: Any = SimpleNamespace(project=local.parent, deploy=DEPLOY, stores_uploads=False, shared={}, not_uploads=[])
    write(local, {"site.db": "", "secrets": "A=1", ".env.staging": "A=2", ".gitkeep": ""})
    assert first_data.LocalData.find(site, tmp_path / "checkout", ["default"]) is None

    write(local, {"key": "local"})
    (local / "up").symlink_to("..")
    disks = [Disk(tmp_path / f"web{n}", tmp_path / f"state{n}") for n in (1, 2)]
    sites = [disk.install("new", build="printf built > src/data/key", directories=["src/data"]) for disk in disks]
    os.utime(sites[1] / "src/data/key", (0, 0))  # like the file of an earlier site
    with closing(sqlite3.connect(local / "queue")) as queue:
        queue.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 7")
        data, cluster = first_data.LocalData.find(site, tmp_path / "checkout", ["default"]), Disks(*disks)
        assert data is not None
        data.copy_to(cluster, disks[0], RELEASE, tmp_path, cluster.console)
    for copy in (each / "src/data" for each in sites):
        assert sorted(path.name for path in copy.iterdir()) == ["key", "queue"]
        assert (copy / "key").read_text() == "local"
        with closing(sqlite3.connect(copy / "queue")) as queue:
            assert queue.execute("SELECT * FROM t").fetchall() == [(7,)]
    displaced = {"before-copy-data/site/src/data/key": "built"}
    assert [read(disk.state / "built") for disk in disks] == [displaced, {}]
    assert [read(disk.state / "conflicts") for disk in disks] == [{}, displaced]


@pytest.mark.parametrize("is_outside", [False, True])
def test_uploads_are_not_copied_for_a_bucket(tmp_path: Path, settings: Any, is_outside: bool) -> None:
    """The machines share MEDIA_ROOT then, too, but the site would not find its uploads there."""
    settings.MEDIA_ROOT = tmp_path
    site: Any = SimpleNamespace(stores_uploads=False, shared={"MEDIA_ROOT": "media"}, has_outside_uploads=is_outside)
    assert first_data._find_uploads(site) == (None if is_outside else tmp_path)
