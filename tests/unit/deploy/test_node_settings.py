"""A value of the site's own settings reaches the machines, or the deploy names it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from litefs_django.deploy.node_settings import ENGINE, configure_machine
from tests.unit.deploy.checkout import FIRST, Checkout

OWN = """
    ALLOWED_HOSTS = ["site.test", "www.site.test", ".customers.site.test", "localhost"]
    SECURE_SSL_REDIRECT = False
    LITEFS = {"ENABLED": False, "WRITES": ["/confirm/*"], "MOUNT_PATH": "/mnt", "METRICS": {"TOKEN": "hunter2" * 6}}
"""
PRINT_WRITES = 'print(settings.ONLINE_LITEFS.get("WRITES"))'


@pytest.fixture
def configured(monkeypatch: pytest.MonkeyPatch) -> Any:
    for name in ("SECRET_KEY", "LITEFS_SECRET", "LITEFS_STATIC_ROOT", "NODE"):
        monkeypatch.setenv(name, name)

    def configure(uploads: str = "database", **site: Any) -> dict[str, Any]:
        deploy = {"DOMAINS": ["a.test"], "MACHINES": {"web1": "root@a.test"}}
        settings = {"ROOT_URLCONF": "urls", "LITEFS_DEPLOY": deploy, **site}
        configure_machine(settings, databases={"default": "db.sqlite3"}, uploads=uploads)
        return settings

    return configure


@pytest.mark.parametrize(("given", "used"), [("/site/media/tmp", None), ("/site/media-tmp", "/site/media-tmp")])
def test_temporary_uploads_stay_out_of_shared_directories(configured: Any, given: str, used: str | None) -> None:
    settings = configured("directory", MEDIA_ROOT="/site/media", FILE_UPLOAD_TEMP_DIR=given)
    assert settings["FILE_UPLOAD_TEMP_DIR"] == used


@pytest.mark.parametrize("kind", [str, Path])
def test_static_root_keeps_its_type(configured: Any, kind: type) -> None:
    assert configured(STATIC_ROOT=kind("/site/static"))["STATIC_ROOT"] == kind("LITEFS_STATIC_ROOT")


def test_a_renamed_database_keeps_its_name_on_the_machines(configured: Any) -> None:
    own = {"ENGINE": "django.db.backends.sqlite3", "NAME": "/a/dev.sqlite3", "OPTIONS": {"timeout": 9}}
    found = configured(DATABASES={"default": own})["DATABASES"]
    assert found == {"default": {"ENGINE": ENGINE, "NAME": "db.sqlite3", "OPTIONS": {"timeout": 9}}}
    assert own["NAME"] == "/a/dev.sqlite3"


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
    assert 'values of shop.settings: LITEFS["MOUNT_PATH"], SECURE_SSL_REDIRECT.\n' in result.stdout
    assert checkout.printed_on_machine(PRINT_WRITES) == "['/confirm/*']"
    assert len((checkout.path / "litefs_settings.py").read_text().splitlines()) < 37


@pytest.mark.slow
def test_an_existing_file_keeps_its_meaning_and_is_told(checkout: Checkout) -> None:
    checkout.add({"shop/settings.py": OWN})
    checkout.use_old_settings_file()
    checkout.pretend_deployed()
    result = checkout.deploy()
    assert result.has_begun, result.refusal
    assert 'LITEFS["WRITES"], LITEFS["MOUNT_PATH"], LITEFS["METRICS"], SECURE_SSL_REDIRECT.\n' in result.stdout
    assert "hunter2" not in result.stdout
    assert checkout.printed_on_machine(PRINT_WRITES) == "None"
    advice = [line.strip() for line in result.stdout.splitlines() if "site_litefs" in line]
    checkout.add({"litefs_settings.py": "\n".join(advice)})
    assert checkout.printed_on_machine(PRINT_WRITES) == "['/confirm/*']"
