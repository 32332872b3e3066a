"""The parts of litefs_local that need no node."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from django.test import override_settings

from litefs_django.deploy.local import disks, running, site_copy
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.nodes import Node, descendants
from tests.unit.deploy.checkout import FIRST, Checkout


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("INFO web1 litefs | disconnected from primary, retrying\n", ""),
        ("INFO web1 lease | Accepted web2\n", ""),
        ("ERROR web1 litefs_run | cannot start LiteFS\n", "ERROR cannot start LiteFS\n"),
        ("INFO web1 litefs_run | primary-1 exited: exit code 1\n", "worker 1 exited: exit code 1\n"),
        ("INFO web1 primary-2 | a | b\n", "worker: a | b\n"),
    ],
)
def test_lines_of_the_supervisor(line: str, shown: str) -> None:
    assert running.for_developer(f"2026-03-14 09:26:53.589+00:00 {line}") == shown


def test_a_single_node_is_not_called_the_primary() -> None:
    roles = running.Roles("web1", has_workers=False)
    assert roles.update("web1", ["web1", "web2"]) == ""
    assert roles.update("web1", ["web1"]) == "Writes fail until two nodes run again."
    assert roles.update(None, ["web1"]) == ""
    assert roles.update("web1", ["web1", "web3"]).startswith("web1 is the primary now")


def test_uploads_behind_a_link_are_copied(tmp_path: Path) -> None:
    for name in ("shop", "volume"):
        (tmp_path / name).mkdir()
    (tmp_path / "volume/a").write_text("upload")
    media = tmp_path / "shop/media"
    media.symlink_to("../volume")
    with override_settings(MEDIA_ROOT=media):
        disk = disks.Disk(tmp_path / "nodes/web1", LocalSite(tmp_path / "shop", tmp_path).places)
    assert disks.fill([disk], without=[], writable=[]) == []
    own = disk.with_own_paths({"OPTIONS": [{"root": media}], "MEDIA_URL": str(media)})
    assert own["MEDIA_URL"] == str(media)
    (own["OPTIONS"][0]["root"] / "a").unlink()
    assert (media / "a").read_text() == "upload"


def test_each_node_has_the_static_files_in_its_static_root(tmp_path: Path) -> None:
    """A page may read a manifest there, which the site has built into a source, or straight into STATIC_ROOT."""
    shop = tmp_path / "shop"
    files = {"dist/app.json": "new", "collected/app.json": "old", "collected/built.json": "built"}
    for name, text in (files | {"collected/media/a.txt": "upload", "collected/charts/a.svg": ""}).items():
        (shop / name).parent.mkdir(parents=True, exist_ok=True)
        (shop / name).write_text(text)
    with override_settings(
        INSTALLED_APPS=["django.contrib.staticfiles"],
        STATICFILES_DIRS=[shop / "dist"],
        STATIC_ROOT=shop / "collected",
        MEDIA_ROOT=shop / "collected/media",
        LITEFS_DEPLOY={"SHARED_DIRECTORIES": ["STATIC_ROOT/charts"]},
    ):
        site = LocalSite(shop, tmp_path / "nodes")
        site_copy.copy_site(site, MagicMock())
    for disk in site.disks.values():
        found = {path.name: path.read_text() for path in disk.static_root.rglob("*.*")}
        assert found == {"app.json": "new", "built.json": "built"}


def test_the_copy_has_as_much_of_the_repository_as_the_settings_use(tmp_path: Path) -> None:
    (tmp_path / ".git").mkdir()
    directory = tmp_path / "backend/src"
    assert LocalSite(directory, tmp_path).root == directory
    with override_settings(DATA=tmp_path / "backend/data", SCRATCH="/tmp", HOME_PAGE="/"):
        assert LocalSite(directory, tmp_path).root == tmp_path / "backend"


def test_services_and_outside_storages_are_named(tmp_path: Path) -> None:
    caches = {
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
        "shared": {"BACKEND": "django.core.cache.backends.memcached.PyMemcacheCache"},
    }
    with override_settings(CACHES=caches, STORAGES={"default": {"BACKEND": "django.core.files.storage.Storage"}}):
        text = site_copy.describe_not_copied(LocalSite(tmp_path, tmp_path), [tmp_path / "archive"])
    assert '- CACHES["shared"]: the nodes use the real service' in text
    assert '- STORAGES["default"], archive: the nodes read the real files' in text


@pytest.mark.parametrize("has_file", [False, True])
def test_the_nodes_assume_the_lines_of_a_first_deploy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_file: bool
) -> None:
    """With litefs_settings.py, the workers and the shared directories are the owner's choice."""
    subprocess.run(["git", "init", "--quiet", "--template=", tmp_path], check=True)
    (tmp_path / "manage.py").touch()
    (tmp_path / "litefs_settings.py").write_text("LITEFS_DEPLOY = {}" if has_file else "")
    monkeypatch.setattr(LocalSite, "_load_deployed", lambda site: None)
    with override_settings(
        EXPORTS=tmp_path / "exports",
        LOG_DIR=tmp_path / "logs",
        HUEY={"huey_class": "huey.SqliteHuey", "filename": tmp_path / "huey.db"},
    ):
        site = LocalSite(tmp_path, tmp_path / "nodes")
        site.loaded = replace(site.loaded, values={**site.loaded.values, "INSTALLED_APPS": ["huey.contrib.djhuey"]})
        site.assume_fixes(Mock())
    assert site.loaded.values["HUEY"]["huey_class"] == "litefs_django.huey.DatabaseHuey"
    assert site.deploy.directories == ["logs"]
    assert site.deploy.shared_directories == ([] if has_file else ["exports"])
    assert bool(site.deploy.workers) is not has_file


@pytest.mark.slow
def test_the_first_deploy_keeps_the_workers(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path)
    checkout.add({"shop/settings.py": 'LITEFS_DEPLOY = {"WORKERS": ["python work.py"]}'})
    assert checkout.deploy(*FIRST, "--noinput").has_begun
    assert '"WORKERS": ["python work.py"]' in (checkout.path / "litefs_settings.py").read_text()


def test_an_application_that_imports_models_first(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path)
    checkout.add({"shop/routing.py": "from django.contrib.auth.models import User\napplication = User.__name__"})
    code = "from litefs_django.deploy.local.application import load; print(load('shop.routing.application'))"
    variables = os.environ | {"DJANGO_SETTINGS_MODULE": "shop.settings"}
    assert subprocess.check_output([sys.executable, "-c", code], cwd=checkout.path, env=variables) == b"User\n"


def test_ctrl_c_during_a_check_of_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fake stands for a signal just after Popen has taken its lock. The node could then never be stopped."""
    node = Node("web1", 8001, ["sh", "-c", "exec sleep 60"], [], {})
    node.start()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(node.process, "_waitpid_lock", Mock(acquire=Mock(side_effect=InterruptedError)))
            assert node.is_running()
            assert node.take_exit_code() is None
    finally:
        node.stop()
    assert not node.is_running()


def test_the_descendants_include_a_program_that_a_thread_has_started() -> None:
    with ThreadPoolExecutor() as pool, pool.submit(subprocess.Popen, ["cat"], stdin=subprocess.PIPE).result() as child:
        assert child.pid in descendants(os.getpid())


def test_the_nodes_stop_although_the_last_report_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fakes stand for a new file on one node, and for a closed pipe as the launcher's output."""
    monkeypatch.setattr(running.WrittenFiles, "report", lambda self: "Warning")
    monkeypatch.setattr(running, "ignore_signals", Mock())  # the programs of all later tests would inherit that
    node = Node("web1", 8001, ["sh", "-c", "exec sleep 60"], [], {})
    cluster = running.RunningCluster(Mock(), {"web1": node}, Mock(), Mock(note=Mock(side_effect=BrokenPipeError)))
    node.start()
    try:
        with pytest.raises(BrokenPipeError):
            cluster.stop()
        assert not node.is_running()
    finally:
        node.stop()


def test_the_mounts_of_a_dead_node_are_released_before_its_start(monkeypatch: pytest.MonkeyPatch) -> None:
    steps = Mock()
    monkeypatch.setattr("litefs_django.deploy.local.nodes.release_shared", steps.release_shared)
    node = Mock(is_running=lambda: False, start=steps.start, variables={})
    cluster = running.RunningCluster(Mock(disks={node.name: Mock()}), {"web1": node}, Mock(), Mock())
    cluster._act(node, "start")
    assert [call[0] for call in steps.mock_calls] == ["release_shared", "start"]


def test_the_nodes_share_media_root_for_any_storage(tmp_path: Path) -> None:
    storages = {"default": {"BACKEND": "django.core.files.storage.InMemoryStorage"}}
    with override_settings(STORAGES=storages, MEDIA_ROOT=tmp_path / "media"):
        assert LocalSite(tmp_path, tmp_path / "nodes").shared == {"MEDIA_ROOT": tmp_path / "media"}


def test_a_url_is_no_directory(tmp_path: Path) -> None:
    with override_settings(OPEN_PAGES=["/home", "/media/"], CDN="//usr/share", DATA_DIR="/data", FONTS="/usr/share"):
        named = LocalSite(tmp_path, tmp_path).named_paths
    assert named.keys() & {"OPEN_PAGES[0]", "OPEN_PAGES[1]", "CDN", "DATA_DIR", "FONTS"} == {"DATA_DIR", "FONTS"}


@pytest.mark.parametrize(
    ("deployed", "is_replaced"), [("", True), ("litefs_django.cache.DatabaseCache", True), ("remote.Redis", False)]
)
def test_the_nodes_replace_a_local_redis_if_the_machines_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, deployed: str, is_replaced: bool
) -> None:
    subprocess.run(["git", "init", "--quiet", "--template=", tmp_path], check=True)
    (tmp_path / "Procfile").write_text("clock: python tick.py")
    (tmp_path / "litefs_settings.py").write_text("LITEFS_DEPLOY = {}" if deployed else "")
    monkeypatch.setattr(LocalSite, "_load_deployed", lambda site: None)
    with override_settings(CACHES={"default": {"BACKEND": "local.Redis", "LOCATION": "redis://localhost"}}):
        site = LocalSite(tmp_path, tmp_path / "nodes")
    site.deployed = {"CACHES": {"default": {"BACKEND": deployed}}} if deployed else {}
    console = Mock()
    site.assume_fixes(console)
    assert (site.loaded.values["CACHES"]["default"]["BACKEND"] != "local.Redis") == is_replaced
    assert ("clock: python tick.py" in str(console.note.mock_calls)) == (not deployed)
    assert site.deploy.workers == []
