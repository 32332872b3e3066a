"""The search for what uses a cache, or sends mail."""

import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from pytest_django import Settings

from litefs_django.checks import uses
from litefs_django.checks.caches_sessions_uploads import cache_warnings
from litefs_django.conf import site_conf
from tests.unit.configuring import ids

LOCAL = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
IMPORT = "from django.core.cache import cache"


class Site:
    """A project without the modules that other tests have imported."""

    def __init__(self) -> None:
        self.modules: dict[str, ModuleType] = {}

    def load(self, name: str, text: str) -> None:
        self.modules[name] = ModuleType(name)
        exec(text, vars(self.modules[name]))


@pytest.fixture
def site(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site()
    settings.CACHES = {"default": LOCAL}
    settings.MIDDLEWARE = []
    monkeypatch.setattr(uses, "sys", SimpleNamespace(modules=site.modules))
    return site


@pytest.mark.parametrize(
    ("name", "text", "is_user"),
    [
        ("shop.views", IMPORT, True),
        ("shop.views", "from django.core import signing, cache", True),
        ("shop.urls", "from django.views.decorators.cache import cache_page", True),
        ("shop.api", "class Throttle:\n    __module__ = 'rest_framework.throttling'", True),
        ("shop.own", "from django.middleware.cache import UpdateCacheMiddleware", True),
        ("rest_framework.throttling", IMPORT, False),
        ("shop.views", "from django.views.decorators.cache import never_cache", False),
    ],
)
def test_modules_that_use_the_cache(site: Site, name: str, text: str, is_user: bool) -> None:
    site.load(name, text)
    assert uses.cache_user("default") == (name if is_user else "")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("SESSION_ENGINE", "django.contrib.sessions.backends.cached_db"),
        ("MIDDLEWARE", ["django.middleware.cache.UpdateCacheMiddleware"]),
        ("REST_FRAMEWORK", {"DEFAULT_THROTTLE_CLASSES": ["rest_framework.throttling.AnonRateThrottle"]}),
    ],
)
def test_settings_that_use_the_cache(site: Site, settings: Settings, name: str, value: Any) -> None:
    assert list(cache_warnings()) == []
    setattr(settings, name, value)
    (warning,) = cache_warnings()
    assert ids([warning]) == ["W004"]
    assert f"deletes. {name}" in warning.msg


@pytest.mark.parametrize(("name", "is_used"), [("cache", False), ("caches", True)])
def test_another_alias(site: Site, name: str, is_used: bool) -> None:
    site.load("shop.views", f"from django.core.cache import {name}")
    assert bool(uses.cache_user("other")) == is_used


@pytest.mark.parametrize("text", ["from django.core.mail import send_mail", "from django.core import mail"])
def test_modules_that_send_mail(site: Site, text: str) -> None:
    assert uses.mail_sender() == ""
    site.load("shop.views", text)
    assert uses.mail_sender() == "shop.views"


def test_a_password_reset_sends_mail(site: Site, settings: Settings) -> None:
    settings.ROOT_URLCONF = "django.contrib.auth.urls"
    assert uses.mail_sender() == "/password_reset/"


@pytest.mark.parametrize("name", ["ROOT_URLCONF", "MIDDLEWARE", "AUTHENTICATION_BACKENDS"])
def test_modules_that_only_a_server_imports(
    site: Site, tmp_path: Path, settings: Settings, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """On a node, their import could query a database that hangs, or start a scheduler in litefs_check."""
    module = f"limits_{name.lower()}"
    (tmp_path / f"{module}.py").write_text("urlpatterns = Limit = []")
    monkeypatch.syspath_prepend(tmp_path)
    setattr(settings, name, module if name == "ROOT_URLCONF" else [f"{module}.Limit"])
    monkeypatch.setattr(site_conf, "is_enabled", lambda: True)
    uses.cache_user("default")
    assert module not in sys.modules

    monkeypatch.setattr(site_conf, "is_enabled", lambda: False)
    uses.cache_user("default")
    assert sys.modules.pop(module, None)
