"""Django's contrib apps and REST framework on replicas."""

import re
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import Serve
from tests.support.pages import ran_on
from tests.support.project.prepare import PASSWORD, USERNAME
from tests.support.variants import exhaustive, uvicorn_is_exhaustive
from tests.support.visitor import Visitor
from tests.unit.configuring import OTHER_ENGINES


def test_admin(site: Cluster) -> None:
    """Log in, add, change and delete on alternating replicas."""
    browser = Visitor()
    one, other = site.replicas
    name = "a new tag"
    assert browser.get(one, "/admin/login/").status == 200
    reply = browser.post(one, "/admin/login/", {"username": USERNAME, "password": PASSWORD, "next": "/admin/"})
    assert reply.status == 302, reply.text
    assert "Site administration" in browser.get(other, "/admin/").text
    reply = browser.post(one, "/admin/cluster/tag/add/", {"name": name})
    assert reply.status == 302, reply.text
    page = browser.follow(other, reply)
    assert "was added successfully" in page.text
    assert name in page.text
    pk = re.findall(r"/admin/cluster/tag/(\d+)/change/", page.text)[0]
    reply = browser.post(other, f"/admin/cluster/tag/{pk}/change/", {"name": f"{name} changed"})
    page = browser.follow(one, reply)
    assert f"{name} changed" in page.text
    reply = browser.post(one, f"/admin/cluster/tag/{pk}/delete/", {"post": "yes"})
    page = browser.follow(other, reply)
    assert "was deleted successfully" in page.text
    reply = browser.post(other, "/admin/logout/")
    assert reply.status == 200
    assert browser.get(one, "/admin/").status == 302


def test_missing_csrf_token(site: Cluster) -> None:
    browser = Visitor()
    browser.get(site.replica, "/admin/login/")
    del browser.cookies["csrftoken"]
    reply = browser.post(site.replica, "/admin/login/", {"username": USERNAME, "password": PASSWORD})
    assert reply.status == 403
    assert "CSRF" in reply.text


def test_csrf_token_and_origin(site: Cluster) -> None:
    """The CSRF middleware compares Origin with the Host of the client."""
    browser = Visitor()
    page = browser.get(site.replica, "/admin/login/")
    token = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', page.text)
    assert token is not None
    form = {"username": USERNAME, "password": PASSWORD, "csrfmiddlewaretoken": token[1]}
    wrong = browser.post(site.replica, "/admin/login/", form, headers=[("Origin", "http://evil.example")])
    assert wrong.status == 403
    assert browser.post(site.replica, "/admin/login/", form, headers=[("Origin", site.replica.url)]).status == 302


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("server", "engine"),
    [
        exhaustive("gunicorn", "cached_db"),
        ("uvicorn", "cached_db"),
        exhaustive("gunicorn", "file"),
        ("uvicorn", "signed_cookies"),
        ("gunicorn", "cache"),
    ],
)
def test_session_engines(cluster: Cluster, serve: Serve, server: str, engine: str, tmp_path: Path) -> None:
    """Sessions outside the database do not forward the views in READS. The nodes share the files here."""
    path = f"{tmp_path}/sessions"
    settings = {
        "SESSION_ENGINE": f"django.contrib.sessions.backends.{engine}",
        "CACHES": {
            "default": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": f"{path}-cache"}
        },
        "SESSION_FILE_PATH": str(tmp_path),
    }
    serve(server, django=settings, READS=["*"])
    browser = Visitor()
    for count, node in enumerate([cluster.replica, cluster.primary, cluster.replica], 1):
        reply = browser.get(node, "/session/")
        answering = cluster.primary if engine == "cached_db" else node
        assert (reply.status, reply.json) == (200, {"node": answering.name, "count": count})


@uvicorn_is_exhaustive
@pytest.mark.slow
def test_session_save_every_request(cluster: Cluster, serve: Serve, server: str) -> None:
    """Each request with a session goes to the primary before its view runs, whatever READS says."""
    serve(server, django={"SESSION_SAVE_EVERY_REQUEST": True}, READS=["*"])
    browser = Visitor()
    assert browser.get(cluster.replica, "/session/").status == 200
    assert ran_on(browser.get(cluster.replica, "/mail/?to=ada")) == cluster.primary.name
    assert [len(node.found("mail to ada")) for node in (cluster.primary, cluster.replica)] == [1, 0]


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", OTHER_ENGINES)
def test_engines_that_extend_ours(cluster: Cluster, serve: Serve, engine: str) -> None:
    serve("gunicorn", django={"DATABASE": {"ENGINE": engine, "ATOMIC_REQUESTS": True}}, READS=["*"])
    assert cluster.replica.fetch("GET", "/authors/").json == {"node": cluster.replica.name, "names": []}
    assert cluster.replica.fetch("GET", "/write/plain/?name=ada").json["node"] == cluster.primary.name
    cluster.wait_equal()
    assert cluster.replica.fetch("GET", "/authors/").json == {"node": cluster.replica.name, "names": ["ada"]}


def test_rest_framework(site: Cluster) -> None:
    headers = [("Content-Type", "application/json")]
    reply = site.replica.fetch("POST", "/rest/", b'{"name": "ada"}', headers)
    assert (reply.status, reply.json) == (201, {"name": "ada"})
    assert reply.get("X-Node") == site.primary.name
    reply = site.replica.fetch("POST", "/rest/", b'{"name": ', headers)
    assert reply.status == 400
    reply = site.replica.fetch("GET", "/rest/")
    assert (reply.status, reply.get("X-Node")) == (200, site.replica.name)
    reply = site.replica.fetch("GET", "/rest/?write=again")
    assert (reply.status, reply.get("X-Node")) == (200, site.primary.name)
