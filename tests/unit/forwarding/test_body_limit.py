import io
from typing import Any

import pytest
from django.conf import global_settings
from django.conf.urls.i18n import i18n_patterns
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory
from django.urls import URLResolver, clear_url_caches, get_resolver, include, path
from django.urls.resolvers import RegexPattern
from django.utils.translation import gettext_lazy

from litefs_django.conf import site_conf
from litefs_django.forwarding.body_limit import SMALL_LIMIT, BodyLimit
from litefs_django.forwarding.error_pages import TOO_LARGE, Abort
from tests.unit.forwarding.nodes import Site
from tests.unit.server.test_routes import AppHooks, TenantPrefix

LIMIT = 2 * SMALL_LIMIT


def view(request: HttpRequest) -> HttpResponse:
    raise NotImplementedError


urlpatterns = [
    path("upload/", view),
    path("shop/", include([path("upload/", view)])),
    path("translated/", include([path(gettext_lazy("upload/"), view)])),
    path("tenants/", include([URLResolver(TenantPrefix(""), [])])),
    AppHooks(RegexPattern("^cms/"), "hooks"),
    URLResolver(RegexPattern("^lazy/"), "not.imported"),
    *i18n_patterns(path("photo/", view)),
]


@pytest.fixture(autouse=True)
def _urls(site: Site, settings: Any) -> None:
    settings.ROOT_URLCONF, settings.USE_I18N, settings.MIDDLEWARE = __name__, True, global_settings.MIDDLEWARE
    site.configure(MAX_UPLOAD_SIZE=LIMIT, WRITES=["/mounted/*"])
    assert get_resolver().url_patterns


def assert_limit(method: str, url: str, size: int) -> None:
    limit = BodyLimit(site_conf.get_settings(), method, url)
    limit.check(size)
    with pytest.raises(Abort) as refusal:
        limit.check(size + 1)
    assert refusal.value.page is TOO_LARGE


@pytest.mark.parametrize("url", ["/upload/", "/shop/upload/", "/de/photo/", "/mounted/files", "/litefs/call"])
def test_a_write_for_a_view(url: str) -> None:
    assert_limit("POST", url, LIMIT)
    assert_limit("GET", url, SMALL_LIMIT)


@pytest.mark.parametrize("url", ["/missing/", "/shop/missing/", "/de/missing/"])
def test_a_url_without_a_view(url: str, caplog: pytest.LogCaptureFixture) -> None:
    assert_limit("PUT", url, SMALL_LIMIT)
    assert 'list its path in LITEFS["WRITES"]' in caplog.text


@pytest.mark.parametrize("url", ["/translated/hochladen/", "/tenants/a/", "/cms/a/", "/lazy/a/"])
def test_urls_that_only_the_sites_code_can_resolve(url: str) -> None:
    assert_limit("POST", url, LIMIT)


def test_a_middleware_that_chooses_the_urlconf(settings: Any) -> None:
    settings.MIDDLEWARE = ["litefs_django.middleware.LiteFSMiddleware", "django.middleware.locale.LocaleMiddleware"]
    assert_limit("POST", "/missing/", SMALL_LIMIT)
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "tests.unit.forwarding.subdomains.SubdomainMiddleware"]
    assert_limit("POST", "/missing/", LIMIT)


@pytest.mark.parametrize("primary", ["web1", "web2"])
def test_the_middleware_applies_the_limit(site: Site, primary: str) -> None:
    site.script = [(primary, site.script[0][1])]
    clear_url_caches()  # as in the first request
    assert site.fetch("POST", "/missing/", bytes(SMALL_LIMIT + 1)).status_code == 413
    chunked = {"HTTP_TRANSFER_ENCODING": "chunked", "wsgi.input_terminated": True}
    request = RequestFactory().get("/upload/", **chunked, **{"wsgi.input": io.BytesIO(bytes(SMALL_LIMIT + 1))})
    assert site.handle(request).status_code == 413
    site.configure(MAX_UPLOAD_SIZE=10)
    assert site.fetch("POST", "/upload/", bytes(11)).status_code == 413
    assert site.sent == site.ran_on == []
