from collections.abc import Iterator
from typing import Any

import pytest
from django.conf.urls.i18n import i18n_patterns
from django.http import HttpRequest, HttpResponse
from django.urls import URLResolver, clear_url_caches, get_resolver, include, path, re_path, register_converter
from django.urls.converters import StringConverter
from django.urls.resolvers import RegexPattern

from litefs_django.server.routes import View, _find_view, find_view


class Forbidden(StringConverter):
    def to_python(self, value: str) -> str:
        raise AssertionError("A converter may use the database.")


class AppHooks(URLResolver):
    @property
    def url_patterns(self) -> Any:
        raise AssertionError("django CMS uses the database here.")


class TenantPrefix(RegexPattern):
    @property
    def regex(self) -> Any:
        raise AssertionError("A pattern may use the database.")


def page(request: HttpRequest) -> HttpResponse:
    raise NotImplementedError


async def poll(request: HttpRequest) -> HttpResponse:
    raise NotImplementedError


register_converter(Forbidden, "forbidden")
urlpatterns = [
    AppHooks(RegexPattern(""), "hooks"),
    URLResolver(TenantPrefix(""), []),
    path("shop/", include([path("<forbidden:item>/", page)])),
    re_path(r"^shop/.*\.txt$", page),
    *i18n_patterns(path("poll/", poll)),
]


@pytest.fixture(autouse=True)
def _urls(settings: Any) -> Iterator[None]:
    settings.ROOT_URLCONF, settings.USE_I18N = __name__, True
    assert get_resolver().url_patterns
    yield
    _find_view.cache_clear()


@pytest.mark.parametrize(
    ("method", "url", "is_asgi", "view"),
    [
        ("HEAD", "/shop/a/", True, View(f"GET /shop/<forbidden:item>/ ({__name__}.page)")),
        ("any text", "/shop/a.txt", False, View(rf"POST /shop/.*\.txt$ ({__name__}.page)")),
        ("GET", "/de/poll/", True, View(f"GET /poll/ ({__name__}.poll)", is_async=True)),
        ("GET", "/de/poll/", False, View(f"GET /poll/ ({__name__}.poll)")),
        ("GET", "/litefs/other", False, View("GET (no view)")),
        ("GET", "/mounted/", True, View("GET (no view)", is_async=True)),
    ],
)
def test_find_view(method: str, url: str, is_asgi: bool, view: View) -> None:
    assert find_view(method, url, is_asgi) == view


def test_a_site_without_language_prefixes_needs_no_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(get_resolver(), "url_patterns", [path("de/", page)])
    monkeypatch.delattr("django.utils.translation.get_language_from_path")
    assert find_view("GET", "/de/", False) == View(f"GET /de/ ({__name__}.page)")


def test_a_search_does_not_import_the_urlconf() -> None:
    clear_url_caches()
    assert find_view("POST", "/shop/a/", False) == View("POST (unknown view)")
    assert get_resolver().url_patterns
    assert find_view("POST", "/shop/a/", False).name.endswith(".page)")


def test_a_broken_urlconf_is_left_to_django(settings: Any) -> None:
    del settings.ROOT_URLCONF
    assert find_view("GET", "/", False).name == "GET (unknown view)"
