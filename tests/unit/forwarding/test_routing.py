"""Where a view may run, and how often. With real packages: tests/system/third_party."""

from pathlib import Path
from typing import Any

import pytest
from django.conf.urls.i18n import i18n_patterns
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory
from django.urls import path
from django.views import View

from litefs_django.decorators import never_repeat, reads, writes
from litefs_django.files.views import serve
from litefs_django.forwarding import routing
from litefs_django.forwarding.routing import Route

PAGE = Route()
WRITE = Route(is_write=True)
READ = Route(may_run_on_replica=True)


def view(request: HttpRequest) -> HttpResponse:
    return HttpResponse()


@writes
class Writing(View):
    pass


urlpatterns = [
    path("", view),
    path("reads/", reads(view)),
    path("writes/", writes(view)),
    path("once/", never_repeat(view)),
    path("class/", Writing.as_view()),
    path("media/<path:name>", serve),
    *i18n_patterns(path("marked/", writes(view))),
]


@pytest.fixture(autouse=True)
def _urls(settings: Any) -> None:
    settings.ROOT_URLCONF = __name__


@pytest.mark.parametrize(
    ("request_line", "by_default", "with_reads"),
    [
        ("GET /", PAGE, READ),
        ("HEAD /missing/", PAGE, READ),
        ("OPTIONS /", PAGE, READ),
        ("GET /?code=abc&state=4f1c9a7e02b6d835", PAGE, READ),
        ("POST /", WRITE, WRITE),
        ("DELETE /", WRITE, WRITE),
        ("GET /listed/a/b", WRITE, WRITE),
        ("GET /writes/", WRITE, WRITE),
        ("GET /once/", WRITE, WRITE),
        ("GET /class/", WRITE, WRITE),
        ("GET /de/marked/", WRITE, WRITE),
        ("GET /reads/", READ, READ),
        ("POST /reads/", Route(True, True), Route(True, True)),
    ],
)
def test_routes(rf: RequestFactory, request_line: str, by_default: Route, with_reads: Route) -> None:
    method, url = request_line.split()
    request = rf.generic(method, url)
    assert routing.find_route(request, (), ["/listed/*"]) == by_default
    assert routing.find_route(request, ["*"], ["/listed/*"]) == with_reads


def test_a_pattern_matches_the_whole_path(rf: RequestFactory) -> None:
    urls = ["/a.b", "/aXb", "/a.b/", "/x/a.b", "/blog/", "/blog/1/%0A", "/blog"]
    found = [url for url in urls if routing.find_route(rf.get(url), ["/a.b", "/blog/*"], ()) == READ]
    assert found == ["/a.b", "/blog/", "/blog/1/%0A"]


def test_sessions_that_are_saved_in_each_request(rf: RequestFactory, settings: Any) -> None:
    def route(cookie: str) -> Route:
        return routing.find_route(rf.get("/", headers={"Cookie": cookie}), ["*"], ())

    assert route("sessionid=a") == READ
    settings.SESSION_SAVE_EVERY_REQUEST = True
    assert route("sessionid=a") == PAGE
    assert route("other=a") == READ
    settings.SESSION_ENGINE = "django.contrib.sessions.backends.signed_cookies"
    assert route("sessionid=a") == READ


def test_files(rf: RequestFactory, settings: Any, tmp_path: Path) -> None:
    settings.STATIC_URL = "/static/"
    settings.STATIC_ROOT = tmp_path / "static"
    settings.STATIC_ROOT.mkdir()
    (settings.STATIC_ROOT / "a.css").touch()
    (tmp_path / "outside").touch()
    for url in ("/static/a.css", "/media/a.png"):
        assert routing.is_file(rf.get(url, headers={"Cookie": "sessionid=a"})), url
        assert not routing.is_file(rf.post(url)), url
    for url in ("/", "/static/", "/static/missing.css", "/static/../outside", "/static/a%00"):
        assert not routing.is_file(rf.get(url)), url
    assert not routing.is_file(rf.get("/media/a.png", headers={"Authorization": "Token a"}))


def test_anonymous_requests(rf: RequestFactory) -> None:
    assert routing.is_anonymous(rf.get("/", headers={"Cookie": "csrftoken=a", "X-CSRFToken": "a"}))
    for name in ("Cookie", "Authorization", "X-Api-Key", "X-Session-Token"):
        assert not routing.is_anonymous(rf.get("/", headers={name: "sessionid=a"})), name
