import sys
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from django.contrib.sessions.backends import cached_db
from django.core.cache.backends.locmem import LocMemCache
from django.core.files.storage import FileSystemStorage, storages
from django.db import models
from django.test import override_settings
from django.test.utils import isolate_apps

from litefs_django.checks import caches_sessions_uploads
from litefs_django.checks.storages import media_prefixes
from tests.unit.checks.registered import run_check
from tests.unit.configuring import ONE_NODE, TWO_NODES, Configure, ids, run

LOCMEM = "django.core.cache.backends.locmem.LocMemCache"
FILES = "django.core.cache.backends.filebased.FileBasedCache"


@pytest.fixture(autouse=True)
def _two_nodes(configure: Configure) -> None:
    configure({**TWO_NODES, "READS": ["*"]})


class OwnLocMem(LocMemCache):
    pass


class TestCaches:
    @pytest.mark.parametrize("backend", [LOCMEM, FILES, "tests.unit.checks.test_caches_sessions_uploads.OwnLocMem"])
    def test_local_cache(self, configure: Configure, backend: str) -> None:
        with override_settings(CACHES={"default": {"BACKEND": backend, "LOCATION": "x"}}):
            (message,) = run_check(caches_sessions_uploads.cache_warnings)
            configure(ONE_NODE)
            assert run_check(caches_sessions_uploads.cache_warnings) == []
        assert ids([message]) == ["W004"]
        assert message.msg.startswith(f'CACHES["default"]["BACKEND"]: \'{backend}\' ')

    @pytest.mark.parametrize(
        "backend",
        [
            "django.core.cache.backends.dummy.DummyCache",
            "django.core.cache.backends.db.DatabaseCache",
            "django.core.cache.backends.redis.RedisCache",
            "django.core.cache.backends.memcached.PyMemcacheCache",
            "no.such.Cache",
        ],
    )
    def test_shared_cache(self, backend: str) -> None:
        with override_settings(CACHES={"default": {"BACKEND": backend, "LOCATION": "x"}}):
            assert run_check(caches_sessions_uploads.cache_warnings) == []

    @pytest.mark.parametrize(("backend", "expected"), [(LOCMEM, ["W004"]), (FILES, [])])
    def test_without_reads_only_processes_differ(self, configure: Configure, backend: str, expected: list[str]) -> None:
        configure(TWO_NODES)
        with override_settings(CACHES={"default": {"BACKEND": backend, "LOCATION": "x"}}):
            messages = run_check(caches_sessions_uploads.cache_warnings)
        assert ids(messages) == expected
        assert all("process" in message.msg for message in messages)


class OwnSessions(cached_db.SessionStore):
    pass


class TestSessions:
    BACKENDS = "django.contrib.sessions.backends"

    @pytest.mark.parametrize(
        ("engine", "ending"),
        [
            ("cached_db", "users who log out can stay logged in."),
            ("cache", "users are logged in on one node only."),
            ("file", "can undo a logout."),
        ],
    )
    def test_local_sessions(self, configure: Configure, engine: str, ending: str) -> None:
        with override_settings(SESSION_ENGINE=f"{self.BACKENDS}.{engine}"):
            (message,) = run_check(caches_sessions_uploads.session_warnings)
            configure(ONE_NODE)
            assert run_check(caches_sessions_uploads.session_warnings) == []
        assert ids([message]) == ["W005"]
        assert message.msg.endswith(ending)

    def test_subclass_of_local_sessions(self, monkeypatch: pytest.MonkeyPatch) -> None:
        module = ModuleType("own_sessions")
        module.SessionStore = OwnSessions
        monkeypatch.setitem(sys.modules, "own_sessions", module)
        with override_settings(SESSION_ENGINE="own_sessions"):
            assert ids(run_check(caches_sessions_uploads.session_warnings)) == ["W005"]

    @pytest.mark.parametrize(("engine", "expected"), [("cached_db", ["W005"]), ("cache", [])])
    @pytest.mark.parametrize("alias", ["shared", "missing"])
    def test_sessions_in_shared_cache(self, engine: str, expected: list[str], alias: str) -> None:
        shared = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "redis://x"}
        with override_settings(
            SESSION_ENGINE=f"{self.BACKENDS}.{engine}",
            SESSION_CACHE_ALIAS=alias,
            CACHES={"default": {"BACKEND": LOCMEM}, "shared": shared},
        ):
            assert ids(run_check(caches_sessions_uploads.session_warnings)) == expected

    @pytest.mark.parametrize(("backend", "expected"), [(LOCMEM, ["W005"]), (FILES, [])])
    def test_cached_sessions_without_reads(self, configure: Configure, backend: str, expected: list[str]) -> None:
        configure(TWO_NODES)
        caches = {"default": {"BACKEND": backend, "LOCATION": "x"}}
        with override_settings(SESSION_ENGINE=f"{self.BACKENDS}.cached_db", CACHES=caches):
            assert ids(run_check(caches_sessions_uploads.session_warnings)) == expected

    @pytest.mark.parametrize("engine", [f"{BACKENDS}.db", f"{BACKENDS}.signed_cookies", "no.such.engine"])
    def test_sessions_without_cache(self, engine: str) -> None:
        with override_settings(SESSION_ENGINE=engine):
            assert run_check(caches_sessions_uploads.session_warnings) == []

    @pytest.mark.parametrize(("engine", "expected"), [("file", ["W005"]), ("cache", ["W005"]), ("db", [])])
    def test_sessions_app_not_installed(self, engine: str, expected: list[str]) -> None:
        with override_settings(SESSION_ENGINE=f"{self.BACKENDS}.{engine}", INSTALLED_APPS=["litefs_django"]):
            assert ids(run_check(caches_sessions_uploads.session_warnings)) == expected


class OwnFiles(FileSystemStorage):
    pass


def test_only_deploy_repeats_them() -> None:
    """Other commands do not: a project that has its own cache on each node would see W004 with every command."""
    with override_settings(STORAGES={"scans": {"BACKEND": TestUploads.FILES}}):
        assert {"W004", "W006"}.isdisjoint(ids(run()))
        assert {"W004", "W006"} <= set(ids(run(deploy=True)))


class TestUploads:
    """tests/unit/conf/test_media_root.py has the nodes that share their uploads, or refuse to start."""

    FILES = "django.core.files.storage.FileSystemStorage"

    @pytest.fixture(autouse=True)
    def _own_litefs(self, _two_nodes: None, configure: Configure) -> None:
        configure({"PRIMARY_URL": "http://{name}:8000", "SECRET": "s" * 50})

    @pytest.mark.parametrize("backend", [FILES, "tests.unit.checks.test_caches_sessions_uploads.OwnFiles"])
    @pytest.mark.parametrize("where", ["root", "location"])
    def test_local_uploads(self, configure: Configure, backend: str, where: str) -> None:
        options = {"OPTIONS": {"location": "/srv/media"}} if where == "location" else {}
        with override_settings(
            MEDIA_ROOT="/srv/media" if where == "root" else "", STORAGES={"default": {"BACKEND": backend, **options}}
        ):
            (message,) = run_check(caches_sessions_uploads.upload_warnings)
            configure(ONE_NODE)
            assert run_check(caches_sessions_uploads.upload_warnings) == []
        assert ids([message]) == ["W006"]
        assert message.msg.startswith('STORAGES["default"]: ')

    def test_model_with_file_field(self) -> None:
        with isolate_apps("tests.support.project"):

            class Upload(models.Model):
                file = models.FileField()

                class Meta:
                    app_label = "cluster"

                def __str__(self) -> str:
                    return str(self.file)

            with patch("litefs_django.checks.storages.apps", Upload._meta.apps):
                (message,) = run_check(caches_sessions_uploads.upload_warnings)
        assert message.msg.startswith('STORAGES["default"]: ')

    def test_thumbnails_hide_no_storage_of_the_same_name(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Otherwise, PUBLIC_UPLOADS = True would publish the private files of django-filer."""
        field = SimpleNamespace(
            storage=None,
            storages={"private": FileSystemStorage("/srv/media/private", "/smedia/")},
            thumbnail_storages={"private": FileSystemStorage("/srv/media/thumbnails", "/smedia/thumbnails/")},
        )
        monkeypatch.setattr("litefs_django.checks.storages.file_fields", lambda: [field])
        monkeypatch.setattr("litefs_django.checks.storages.local_storages", dict)
        with override_settings(MEDIA_ROOT="/srv/media", MEDIA_URL="/media/"):
            assert media_prefixes() == {"private/": False, "thumbnails/": False}

    def test_no_uploads_expected(self) -> None:
        assert run_check(caches_sessions_uploads.upload_warnings) == []

    def test_storages_of_single_fields_and_packages(self) -> None:
        memory = {"BACKEND": "django.core.files.storage.InMemoryStorage"}
        local = {"BACKEND": self.FILES}
        with (
            override_settings(
                MEDIA_ROOT="/srv/media",
                STORAGES={"default": memory, "thumbnails": local, "other": memory, "staticfiles": local},
            ),
            isolate_apps("tests.support.project"),
        ):

            class Scan(models.Model):
                picture = models.FileField()
                page = models.FileField(storage=OwnFiles())
                preview = models.FileField(storage=storages["thumbnails"])
                copy = models.FileField(storage=storages["other"])

                class Meta:
                    app_label = "cluster"

                def __str__(self) -> str:
                    return str(self.page)

            with patch("litefs_django.checks.storages.apps", Scan._meta.apps):
                messages = run_check(caches_sessions_uploads.upload_warnings)
        assert [message.msg.partition(": ")[0] for message in messages] == [
            'STORAGES["thumbnails"]',
            "cluster.Scan.page",
        ]

    @pytest.mark.parametrize("backend", ["django.core.files.storage.InMemoryStorage", "no.such.Storage"])
    def test_storage_elsewhere(self, backend: str) -> None:
        with override_settings(MEDIA_ROOT="/srv/media", STORAGES={"default": {"BACKEND": backend}}):
            assert run_check(caches_sessions_uploads.upload_warnings) == []

    @pytest.mark.parametrize("storages", [{}, {"default": {}}])
    def test_no_default_storage(self, storages: dict[str, Any]) -> None:
        with override_settings(STORAGES=storages):
            assert run_check(caches_sessions_uploads.upload_warnings) == []
