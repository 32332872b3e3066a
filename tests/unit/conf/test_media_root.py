"""Nodes that are set up by hand share MEDIA_ROOT by default, and do not start if they would lose uploads."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.core.files.storage import FileSystemStorage
from django.db.models import FileField
from pytest_django import Settings

from litefs_django.checks import caches_sessions_uploads
from litefs_django.checks.caches_sessions_uploads import check_uploads, upload_warnings
from litefs_django.checks.setups import is_shared
from litefs_django.conf import directories, media_root, site_conf
from tests.unit.checks.registered import run_check
from tests.unit.configuring import Configure, ids

DISK = "django.core.files.storage.FileSystemStorage"
NODES = {name: {"ADDRESS": f"{name}.test", "URL": f"http://{name}.test"} for name in "ab"}
TWO_NODES: dict[str, Any] = {"NODE": "a", "NODES": NODES, "PRIMARY": "a", "SECRET": "s" * 50}


@pytest.fixture(autouse=True)
def media(settings: Settings, tmp_path: Path) -> Path:
    settings.BASE_DIR = tmp_path / "site"
    settings.MEDIA_ROOT = tmp_path / "media"
    settings.STORAGES = {"default": {"BACKEND": DISK}}
    return tmp_path / "media"


def shared() -> dict[str, Path]:
    found = dict(site_conf.read().shared_directories)
    of_the_mounts = json.loads(site_conf.settings_for_directories())["LITEFS"].get("SHARED_DIRECTORIES", {})
    assert of_the_mounts == {name: str(path) for name, path in found.items()}
    return found


def findings() -> list[str]:
    return ids([*check_uploads(), *run_check(upload_warnings)])


def test_the_default(configure: Configure, media: Path) -> None:
    configure(TWO_NODES)
    assert (shared(), is_shared(media / "a"), findings()) == ({"media": media}, True, [])


@pytest.mark.parametrize(
    ("backend", "is_expected"),
    [(DISK, True), ("needs_models.Storage", True), ("django.core.files.storage.InMemoryStorage", False)],
)
def test_a_command_that_starts_before_the_models(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, backend: str, is_expected: bool
) -> None:
    settings.STORAGES = {"default": {"BACKEND": backend}}
    monkeypatch.setattr(apps, "models_ready", False)
    monkeypatch.setattr(media_root, "_waits_for_models", True)
    assert not media_root.is_shared_by_default(TWO_NODES)
    media_root.stop_waiting_for_models()
    assert media_root.is_shared_by_default(TWO_NODES) == is_expected


def test_beside_other_directories(configure: Configure, media: Path) -> None:
    configure(TWO_NODES | {"SHARED_DIRECTORIES": {"exports": "/srv/exports"}})
    assert shared() == {"exports": Path("/srv/exports"), "media": media}


@pytest.mark.parametrize("below", ["", "uploads"])
def test_a_listed_directory_keeps_its_name(configure: Configure, settings: Settings, media: Path, below: str) -> None:
    settings.MEDIA_ROOT = media / below
    configure(TWO_NODES | {"SHARED_DIRECTORIES": {"own": media}})
    assert (shared(), findings()) == ({"own": media}, [])


def test_the_name_belongs_to_another_directory(configure: Configure) -> None:
    configure(TWO_NODES | {"SHARED_DIRECTORIES": {"media": "/srv/other"}})
    assert (shared(), findings()) == ({"media": Path("/srv/other")}, ["E062"])
    assert '{"media2": MEDIA_ROOT}' in str(check_uploads()[0].hint)


def test_it_can_stay_local(configure: Configure) -> None:
    configure(TWO_NODES | {"SHARED_DIRECTORIES": {"MEDIA_ROOT": None}})
    assert (shared(), findings()) == ({}, [])


def test_a_network_disk_stays(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    """The mount table is a fake: the tests have no NFS server."""
    monkeypatch.setattr(directories, "file_system_at", lambda path: (path, "nfs4"))
    configure(TWO_NODES)
    assert (shared(), findings()) == ({}, ["W006"])


def test_uploads_elsewhere(configure: Configure, settings: Settings) -> None:
    settings.STORAGES = {"default": {"BACKEND": "django.core.files.storage.InMemoryStorage"}}
    configure(TWO_NODES)
    assert (shared(), findings()) == ({}, [])


def test_a_storage_with_its_own_location(configure: Configure, settings: Settings) -> None:
    settings.STORAGES = {"default": {"BACKEND": DISK, "OPTIONS": {"location": "/srv/scans"}}}
    configure(TWO_NODES)
    assert findings() == ["E062"]
    settings.SILENCED_SYSTEM_CHECKS = ["litefs_django.W006"]  # the owner has stated that the nodes share it
    assert findings() == []


def test_no_media_root(configure: Configure, settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.MEDIA_ROOT = ""
    configure(TWO_NODES)
    assert (shared(), findings()) == ({}, [])
    field = FileField(storage=FileSystemStorage())
    monkeypatch.setattr(caches_sessions_uploads, "file_fields", lambda: [field])
    monkeypatch.setattr(caches_sessions_uploads, "local_storages", lambda: {"shop.Order.scan": field.storage})
    assert findings() == ["E062"]
    assert "set MEDIA_ROOT" in str(check_uploads()[0].hint)


@pytest.mark.parametrize("inside", ["BASE_DIR", "STATIC_ROOT", "MOUNT_PATH", "DATA_PATH", "SHARED_DIRECTORIES"])
def test_a_mount_would_hide_more(configure: Configure, settings: Settings, media: Path, inside: str) -> None:
    litefs: dict[str, Any] = {}
    if inside in ("BASE_DIR", "STATIC_ROOT"):
        setattr(settings, inside, media / "a")
    else:
        litefs[inside] = {"a": media / "a"} if inside == "SHARED_DIRECTORIES" else media / "a"
    configure(TWO_NODES | litefs)
    assert ("media" in shared(), findings()) == (False, ["E062"])
    assert "which contains" in str(check_uploads()[0].hint)


@pytest.mark.parametrize("has_prefix", [False, True])
def test_a_mount_would_hide_new_static_files(
    configure: Configure, settings: Settings, media: Path, has_prefix: bool
) -> None:
    settings.STATICFILES_DIRS = [("site", media) if has_prefix else media]
    configure(TWO_NODES)
    assert (shared(), findings()) == ({}, ["E062"])


@pytest.mark.parametrize(
    ("path", "reason"), [("/litefs/media", 'is in LITEFS["MOUNT_PATH"]'), ("/var/lib", 'contains LITEFS["DATA_PATH"]')]
)
def test_the_default_paths_of_litefs_count(path: str, reason: str) -> None:
    assert media_root.obstacle(Path(path), {}) == reason


def test_files_that_a_mount_would_hide(configure: Configure, media: Path) -> None:
    media.mkdir()
    (media / "ü").touch()
    configure(TWO_NODES)
    assert findings() == []
    (media / os.fsdecode(b"\xfc")).touch()
    (media / "videos").symlink_to(media.parent)
    with (media / "film").open("w") as file:
        file.truncate(2**30 + 1)
    (error,) = check_uploads()
    assert ids([error]) == ["E063"]
    assert [error.msg.count(text) for text in ("not UTF-8", "videos (a link", "film (larger")] == [1, 1, 1]


def test_a_witness_has_the_same_databases_and_no_uploads(configure: Configure, settings: Settings) -> None:
    nodes = {**NODES, "w": {"ADDRESS": "10.0.0.9", "WITNESS": True}}
    configure({"NODE": "w", "NODES": nodes, "SECRET": "s" * 50})
    assert list(shared()) == ["media"]
    settings.MEDIA_ROOT = settings.BASE_DIR
    assert check_uploads() == []


def test_an_own_litefs_mounts_nothing(configure: Configure) -> None:
    configure({"PRIMARY_URL": "http://{name}:8000", "SECRET": "s" * 50})
    assert (shared(), findings()) == ({}, ["W006"])


def test_a_single_machine(configure: Configure, tmp_path: Path) -> None:
    alone = {"DATA_PATH": tmp_path / "data"}
    configure(alone)
    assert (shared(), findings()) == ({}, [])
    configure(alone | {"BACKUP": f"file://{tmp_path}/backup"})
    assert list(shared()) == ["media"]
    (tmp_path / "data/dbs/litefs_directories.sqlite3").mkdir(parents=True)  # it has been a node of a cluster
    configure(alone)
    assert list(shared()) == ["media"]


def test_a_deploy_has_decided(configure: Configure, settings: Settings) -> None:
    settings.LITEFS_SHARES_MEDIA_ROOT = False
    configure(TWO_NODES)
    assert (shared(), check_uploads()) == ({}, [])


@pytest.mark.parametrize(("name", "is_kept"), [("media/tmp", False), ("media-tmp", True)])
def test_temporary_uploads_stay_out_of_shared_directories(
    configure: Configure, settings: Settings, tmp_path: Path, name: str, is_kept: bool
) -> None:
    settings.FILE_UPLOAD_TEMP_DIR = tmp_path / name
    configure(TWO_NODES)
    apps.get_app_config("litefs_django").ready()
    assert (settings.FILE_UPLOAD_TEMP_DIR is not None) == is_kept
