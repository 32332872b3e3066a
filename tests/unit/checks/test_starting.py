"""Settings and files with which litefs_run refuses a node."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured

from litefs_django.checks.caches_sessions_uploads import session_warnings
from litefs_django.checks.forwarding import MIDDLEWARE
from litefs_django.checks.starting import refusals, secret_key_hashes
from litefs_django.conf import site_conf
from litefs_django.conf.media_root import SHARES_MEDIA_ROOT
from litefs_django.db.disabled_node import plain_path
from litefs_django.ipc import supervised
from litefs_django.supervisor.processes.secret_keys import are_compatible
from tests.unit.configuring import ONE_NODE, OURS, TWO_NODES, Configure, ids

ELECTED = {key: value for key, value in TWO_NODES.items() if key != "PRIMARY"}
SESSIONS = "django.contrib.sessions.backends"
FILE_CACHE = {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": "/nonexistent/cache"}


@pytest.fixture(autouse=True)
def site(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.BASE_DIR = tmp_path
    settings.MIDDLEWARE = [MIDDLEWARE]
    settings.SILENCED_SYSTEM_CHECKS = []
    monkeypatch.setenv(supervised.VARIABLE, "1")


def refused(*, restores: bool = False) -> list[str]:
    messages = list(refusals(site_conf.read(), restores=restores))
    assert all(message.is_serious() for message in messages)
    return ids(messages)


def create_table(path: Path) -> None:
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE orders (id)")


@pytest.mark.parametrize(
    ("changes", "id"),
    [
        ({"MIDDLEWARE": []}, "W031"),
        ({"SESSION_ENGINE": f"{SESSIONS}.file"}, "W005"),
        ({"SESSION_ENGINE": f"{SESSIONS}.file", "INSTALLED_APPS": ["litefs_django"]}, "W005"),
        ({"SESSION_ENGINE": f"{SESSIONS}.cache", "CACHES": {"default": FILE_CACHE}, "READS": ["*"]}, "W005"),
        ({"SESSION_ENGINE": f"{SESSIONS}.cache", "CACHES": {"default": FILE_CACHE}}, "W005"),
    ],
)
def test_only_a_cluster_by_hand_is_refused(
    configure: Configure, settings: Any, changes: dict[str, Any], id: str
) -> None:
    litefs = {"READS": changes.get("READS", [])}
    configure(ELECTED | litefs)
    assert refused() == []
    for name, value in changes.items():
        setattr(settings, name, value)
    assert refused() == [id]
    configure(ONE_NODE | litefs)
    assert refused() == []
    configure(ELECTED | litefs)
    setattr(settings, SHARES_MEDIA_ROOT, False)  # as on deployed machines
    assert refused() == []


def test_sites_that_need_no_middleware(configure: Configure, settings: Any) -> None:
    settings.MIDDLEWARE = []
    configure(TWO_NODES)
    assert refused() == []
    configure(ELECTED)
    settings.ROOT_URLCONF = None
    assert refused() == []


def test_sessions_in_a_shared_directory(configure: Configure, settings: Any, tmp_path: Path) -> None:
    settings.SESSION_ENGINE = f"{SESSIONS}.file"
    settings.SESSION_FILE_PATH = tmp_path / "sessions"
    nodes = {name: node | {"URL": f"http://{node['ADDRESS']}"} for name, node in ELECTED["NODES"].items()}
    configure(ELECTED | {"NODES": nodes, "SHARED_DIRECTORIES": {"sessions": tmp_path / "sessions"}})
    assert refused() == []
    assert not list(session_warnings())


def test_maintenance_mode(configure: Configure, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(ELECTED)
    monkeypatch.setattr(apps, "is_installed", lambda name: name == "maintenance_mode")
    assert refused() == ["W017"]
    settings.MAINTENANCE_MODE_STATE_BACKEND = "maintenance_mode.backends.CacheBackend"
    assert refused() == []


@pytest.mark.parametrize(
    ("name", "expected"),
    [("logs.db", ["W001"]), ("file:zip.db?mode=ro", []), ("file:zip.db?immutable=1", []), (":memory:", [])],
)
def test_second_sqlite_database(configure: Configure, name: str, expected: list[str]) -> None:
    other = {"ENGINE": "django.db.backends.sqlite3", "NAME": name}
    configure(ELECTED, default=OURS, other=other)
    assert refused() == expected
    configure(ONE_NODE, default=OURS, other=other)
    assert refused() == []


def test_existing_database(configure: Configure, settings: Any, tmp_path: Path) -> None:
    configure(ONE_NODE | {"DATA_PATH": tmp_path / "data", "BACKUP": f"file://{tmp_path}/backup"})
    assert refused() == []
    with closing(sqlite3.connect(tmp_path / "db.sqlite3")) as database:
        database.execute("PRAGMA journal_mode = WAL")
        assert refused() == []
        database.execute("CREATE TABLE orders (id)")
        assert refused() == ["E070"]  # the table is only in the WAL
    assert refused() == ["E070"]
    assert refused(restores=True) == ["E070"]  # the backup is empty
    setattr(settings, SHARES_MEDIA_ROOT, False)
    assert refused() == []


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        (["old"], ["old"], True),
        (["new"], ["old"], False),
        (["new", "old"], ["old"], True),
        (["old", "new"], ["new", "old"], True),
        (["new"], ["new", "old"], True),
        (["generated here", "old"], ["generated there", "old"], False),
    ],
)
def test_keys(configure: Configure, settings: Any, one: list[str], other: list[str], expected: bool) -> None:
    def hashes(keys: list[str]) -> list[str]:
        settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS = keys
        return secret_key_hashes()

    configure(ELECTED)
    assert are_compatible(hashes(one), hashes(other)) is expected
    assert are_compatible(hashes(other), hashes(one)) is expected
    assert not set(one) & set(hashes(one))
    setattr(settings, SHARES_MEDIA_ROOT, False)  # a deploy can replace a leaked key
    assert are_compatible(hashes(one), hashes(other))


@pytest.mark.parametrize(("litefs", "is_node"), [(TWO_NODES | {"NODE": None}, True), ({}, False)])
def test_a_stopped_node_opens_no_plain_file(
    configure: Configure, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, litefs: dict[str, Any], is_node: bool
) -> None:
    configure(litefs | {"ENABLED": False, "DATA_PATH": tmp_path / "data"})
    monkeypatch.setattr(site_conf, "is_test_run", lambda: False)
    plain = tmp_path / "db.sqlite3"
    assert plain_path("default", OURS) == plain
    (tmp_path / "data/dbs/db.sqlite3").mkdir(parents=True)
    with pytest.raises(ImproperlyConfigured, match="W025"):
        plain_path("default", OURS)
    create_table(plain)
    if is_node:
        with pytest.raises(ImproperlyConfigured, match="W025"):
            plain_path("default", OURS)
    else:  # a developer who has also tried a single node
        assert plain_path("default", OURS) == plain
