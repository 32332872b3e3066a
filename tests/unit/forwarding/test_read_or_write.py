"""Which requests go to the primary before their view runs. With real packages: tests/system/third_party."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from types import ModuleType

import pytest
from django.conf.urls.i18n import i18n_patterns
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory, override_settings
from django.urls import path, re_path
from django.views import View

from litefs_django.decorators import reads, writes
from litefs_django.forwarding import read_or_write, writing_views

RANDOM = "4f1c9a7e02b6d835"


def view(request: HttpRequest, **kwargs: str) -> HttpResponse:
    return HttpResponse()


class GraphQLView(View):
    __module__ = "graphene_django.views"


urlpatterns = [
    path("", view),
    path("reads/", reads(view)),
    path("graphql/", GraphQLView.as_view()),
    path("graphql/writes/", writes(GraphQLView.as_view())),
    path("pages/<int:pk>/visit/", view),
    path("pages/<int:pk>/", view),
    re_path(r"^links?/(?P<name>\w+)$", view),
    *i18n_patterns(path("marked/", writes(view)), path("translated/", view)),
]


@pytest.fixture(autouse=True)
def _urls(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(writing_views, "_missing_writes", {})
    monkeypatch.setattr(writing_views, "_prefixes", {})
    with override_settings(ROOT_URLCONF=__name__):
        yield


def classify(request: HttpRequest) -> str:
    if read_or_write.is_write(request, ()) or read_or_write.saves_session(request):
        return "write"
    return "maybe" if read_or_write.may_be_callback(request) or writing_views.find(request) else "read"


@pytest.mark.parametrize(
    ("url", "kind"),
    [
        (f"/?code=abc&state={RANDOM}", "write"),
        (f"/?iss=x&code={RANDOM}", "write"),
        ("/?oauth_token=a&oauth_verifier=b", "write"),
        ("/?openid.mode=id_res&openid.sig=a", "write"),
        ("/?SAMLart=a&RelayState=b", "write"),
        ("/?SAMLResponse=a", "write"),
        (f"/?next=/&ticket=ST-1-{RANDOM}", "write"),
        (f"/callback?code={RANDOM}", "write"),
        ("/de/marked/", "write"),
        ("/?code=10115&state=NY", "maybe"),
        (f"/?code={RANDOM}", "maybe"),
        ("/login/callback/?code=a", "maybe"),
        ("/?ticket=PT-1042", "maybe"),
        ("/?ticket=ST-2026-0000001042", "maybe"),
        ("/?code=SUMMER-SALE-2026-EU&state=NY", "maybe"),
        ("/?code=27601&state=North+Carolina+USA", "maybe"),
        ("/api/?oauth_token=a", "maybe"),
        ("/?code=DE", "read"),
        (f"/?zipcode={RANDOM}&state={RANDOM}", "read"),
        ("/?ticket=123", "read"),
        ("/?code=%ff&&=", "read"),
        (f"/reads/?code={RANDOM}&state={RANDOM}", "read"),
    ],
)
def test_login_callbacks(url: str, kind: str, rf: RequestFactory) -> None:
    assert classify(rf.get(url)) == kind


def test_sessions_that_are_saved_in_each_request(rf: RequestFactory) -> None:
    cookie = {"Cookie": "sessionid=a"}
    assert classify(rf.get("/", headers=cookie)) == "read"
    with override_settings(SESSION_SAVE_EVERY_REQUEST=True, STATIC_URL="/static/"):
        assert classify(rf.get("/", headers=cookie)) == "write"
        assert classify(rf.get("/")) == classify(rf.get("/static/a.css", headers=cookie)) == "read"
        with override_settings(SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies"):
            assert classify(rf.get("/", headers=cookie)) == "read"


@pytest.mark.parametrize(
    ("url", "body", "kind"),
    [
        ("/graphql/", {"query": "{ __schema { mutationType { name } } }"}, "read"),
        ("/graphql/", [{"query": "{ a }"}, {"query": "query B { b }"}], "read"),
        ("/graphql/", [{"query": "{ a }"}, {"query": "mutation{b}"}], "write"),
        ("/graphql/", {"query": None, "extensions": {"persistedQuery": {}}}, "write"),
        ("/graphql/", "query", "write"),
        ("/graphql/?query=mutation{b}", {"query": "{ a }"}, "write"),
        ("/graphql/writes/", {"query": "{ a }"}, "write"),
        ("/", {"query": "{ a }"}, "write"),
    ],
)
def test_graphql(url: str, body: object, kind: str, rf: RequestFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "graphql", ModuleType("graphql"))
    request = rf.post(url, json.dumps(body), content_type="application/json")
    assert request.body
    assert classify(request) == kind


@pytest.mark.parametrize(
    ("first", "same", "other"),
    [
        ("/pages/1/visit/", "/pages/2/visit/", "/pages/1/"),
        ("/links/a", "/link/b", "/"),
        ("/de/translated/",) * 2 + ("/",),
    ],
)
def test_views_that_always_write(first: str, same: str, other: str, rf: RequestFactory) -> None:
    def run(*, has_written: bool) -> str:
        match = read_or_write.find_view(rf.get(first))
        assert match is not None
        writing_views.record(rf.get(first), match, has_written=has_written)
        assert classify(rf.get(other)) == classify(rf.options(same)) == "read"
        return classify(rf.get(same))

    runs = [True, False, True, True, False, True, True, True]
    assert [run(has_written=each) for each in runs] == ["maybe", *["read"] * 6, "maybe"]
