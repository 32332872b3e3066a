"""A value of the site's own settings reaches the machines, or the deploy names it."""

from pathlib import Path
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured

from litefs_django.deploy.node_settings import ENGINE, SHARED_STORAGE, configure_machine
from tests.unit.deploy.checkout import FIRST, Checkout
from tests.unit.deploy.review.test_hints import GENERATED

OWN = """
    ALLOWED_HOSTS = ["site.test", "www.site.test", ".customers.site.test", "localhost", "*"]
    SECURE_SSL_REDIRECT = SESSION_COOKIE_SECURE = False
    SECURE_PROXY_SSL_HEADER = ("HTTP_SCHEME", "https")
    LITEFS = {"ENABLED": False, "WRITES": ["/confirm/*"], "MOUNT_PATH": "/mnt", "METRICS": {"TOKEN": "hunter2" * 6}}
"""
SESSIONS = "django.contrib.sessions"
PRINT_WRITES = 'print(settings.ONLINE_LITEFS.get("WRITES"))'


@pytest.fixture
def configured(monkeypatch: pytest.MonkeyPatch) -> Any:
    for name in ("SECRET_KEY", "LITEFS_SECRET", "LITEFS_STATIC_ROOT", "NODE"):
        monkeypatch.setenv(name, name)

    def configure(uploads: str | None = None, **site: Any) -> dict[str, Any]:
        deploy = {"DOMAINS": ["a.test"], "MACHINES": {"web1": "root@a.test"}}
        settings = {"ROOT_URLCONF": "urls", "LITEFS_DEPLOY": deploy, **site}
        configure_machine(settings, databases={"default": "db.sqlite3"}, uploads=uploads)
        return settings

    return configure


@pytest.mark.parametrize("kind", [str, Path])
def test_static_root_keeps_its_type(configured: Any, kind: type) -> None:
    assert configured(STATIC_ROOT=kind("/site/static"))["STATIC_ROOT"] == kind("LITEFS_STATIC_ROOT")


@pytest.mark.parametrize("kind", [str, Path])
def test_the_name_of_a_database_keeps_its_type(configured: Any, kind: type) -> None:
    found = configured(DATABASES={"default": {"NAME": kind("/site/db.sqlite3")}})
    assert found["DATABASES"]["default"]["NAME"] == kind("db.sqlite3")


def test_a_renamed_database_keeps_its_name_on_the_machines(configured: Any) -> None:
    own = {"ENGINE": "django.db.backends.sqlite3", "NAME": "/a/dev.sqlite3", "OPTIONS": {"timeout": 9}}
    found = configured(DATABASES={"default": own})["DATABASES"]
    assert found == {"default": {"ENGINE": ENGINE, "NAME": "db.sqlite3", "OPTIONS": {"timeout": 9}}}
    assert own["NAME"] == "/a/dev.sqlite3"


@pytest.mark.parametrize(
    ("engine", "apps", "new_engine", "has_table"),
    [
        (f"{SESSIONS}.backends.file", [SESSIONS], f"{SESSIONS}.backends.db", True),
        (f"{SESSIONS}.backends.file", [], f"{SESSIONS}.backends.db", True),
        (f"{SESSIONS}.backends.file", ["conference.sessions"], None, False),
        (f"{SESSIONS}.backends.cache", [], None, False),
        ("shop.sessions", [], None, False),
    ],
)
def test_sessions_in_files_move_into_the_database(
    configured: Any, engine: str, apps: list[str], new_engine: str | None, has_table: bool
) -> None:
    found = configured(SESSION_ENGINE=engine, INSTALLED_APPS=apps)
    assert found["SESSION_ENGINE"] == (new_engine or engine)
    assert found["INSTALLED_APPS"].count(SESSIONS) == has_table


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engine", "directories", "errors"),
    [
        (f"{SESSIONS}.backends.file", "DIRECTORIES", set()),
        (f"{SESSIONS}.backends.file", None, set()),
        ("shop.sessions", "DIRECTORIES", {"E112"}),
        ("shop.sessions", "SHARED_DIRECTORIES", set()),
    ],
)
def test_a_deploy_leaves_no_session_on_one_machine(
    checkout: Checkout, engine: str, directories: str | None, errors: set[str]
) -> None:
    machines = {f"web{number}": f"root@127.0.0.{number}" for number in (1, 2, 3)}
    deploy = {"MACHINES": machines} | ({directories: ["sessions"]} if directories else {})
    checkout.add(
        {
            "shop/settings.py": f'SESSION_ENGINE = "{engine}"\nSESSION_FILE_PATH = BASE_DIR / "sessions"',
            "shop/sessions.py": f"from {SESSIONS}.backends import file\nclass SessionStore(file.SessionStore): pass",
            ".gitignore": "sessions/",
            "sessions/sessionid0123": "",
            "litefs_settings.py": GENERATED.replace(
                "configure_machine(", f"LITEFS_DEPLOY |= {deploy}; configure_machine("
            ),
        }
    )
    result = checkout.deploy("--dry-run")
    assert result.errors == errors
    assert "W005" not in result.stdout


def test_values_of_the_site_and_of_the_machines_are_merged(configured: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LITEFS_ALERT_URLS", "json://b")
    monkeypatch.setenv("LITEFS_OUTDATED", "1")
    own = {"ALERTS": {"URLS": ["json://a"], "MAIL_ADMINS": True}, "LITEFS_YML": {"log": {}}, "DRAIN_TIME": 5}
    found = configured(LITEFS=own)["LITEFS"]
    assert found["ALERTS"] == {"URLS": ["json://a", "json://b"], "MAIL_ADMINS": True}
    assert (found["LITEFS_YML"], found["DRAIN_TIME"]) == ({"log": {}, "lease": {"candidate": False}}, 5)


@pytest.mark.slow
def test_a_new_file(checkout: Checkout) -> None:
    checkout.add({"shop/settings.py": OWN})
    result = checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    assert "ALLOWED_HOSTS in shop.settings: www.site.test, .customers.site.test.\n" in result.stdout
    assert 'values of shop.settings: LITEFS["MOUNT_PATH"], SECURE_PROXY_SSL_HEADER.\n' in result.stdout
    assert checkout.printed_on_machine(PRINT_WRITES) == "['/confirm/*']"
    assert len((checkout.path / "litefs_settings.py").read_text().splitlines()) < 37


@pytest.mark.parametrize(("root", "shared"), [("/site/media", "/site/media"), ("", "litefs_media")])
def test_djangos_storage_gets_a_shared_directory(configured: Any, root: str, shared: str) -> None:
    settings = configured(MEDIA_ROOT=root)
    assert settings["STORAGES"]["default"]["BACKEND"] == SHARED_STORAGE
    assert dict(settings["LITEFS"]["SHARED_DIRECTORIES"]) == {"MEDIA_ROOT": str(Path(shared).absolute())}


def test_another_storage_stays(configured: Any) -> None:
    settings = configured(MEDIA_ROOT="/site/media", STORAGES={"default": {"BACKEND": "storages.backends.s3.S3Storage"}})
    assert settings["STORAGES"]["default"] == {"BACKEND": "storages.backends.s3.S3Storage"}
    assert (dict(settings["LITEFS"]["SHARED_DIRECTORIES"]), settings["ROOT_URLCONF"]) == ({}, "urls")


def test_the_database_is_no_place_for_uploads(configured: Any) -> None:
    with pytest.raises(ImproperlyConfigured, match='Remove uploads="database"'):
        configured("database")


@pytest.mark.slow
def test_a_new_file_shares_media_root_for_any_storage(checkout: Checkout) -> None:
    storages = """
        from django.conf import global_settings
        STORAGES = global_settings.STORAGES | {"default": {"BACKEND": "django.core.files.storage.InMemoryStorage"}}
    """
    checkout.add({"shop/settings.py": storages})
    result = checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    assert "W110" not in result.warnings  # that storage has its own URLs
    code = 'print(*settings.ONLINE_LITEFS["SHARED_DIRECTORIES"], settings.STORAGES["default"]["BACKEND"])'
    assert checkout.printed_on_machine(code) == "MEDIA_ROOT django.core.files.storage.InMemoryStorage"
