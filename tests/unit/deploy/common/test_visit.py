import socket
import subprocess
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import UnixStreamServer

import pytest
from django.test import override_settings

from litefs_django.deploy.common.visit import Findings, Response, Visit, fetch
from litefs_django.deploy.machines import machine
from litefs_django.deploy.on_machine.trial import find_flaws
from litefs_django.ipc import overload
from litefs_django.system.threads import run_in_thread

PAGES = {
    "/ok": Response(200),
    "/html": Response(200, html="<p>"),
    "/media/a.png": Response(403),
    "/elsewhere": Response(302, "https://other.test/"),
}


def visit(pages: Mapping[str, Response], path: str = "/") -> Findings:
    def get(url: str, headers: Mapping[str, str]) -> Response:
        assert url.startswith("https://site.test/")
        return {**PAGES, **pages}.get(url.removeprefix("https://site.test"), Response(404))

    return Visit(get, ["site.test"]).check(path)


def page(html: str) -> Response:
    return Response(200, html=html)


@pytest.mark.parametrize(
    ("response", "flaw"),
    [
        (Response(400), "ALLOWED_HOSTS"),
        (Response(502), "status 502"),
        (Response(0, error="reset"), "does not answer (reset)"),
        (Response(301, "http://site.test/"), "redirects in a loop"),
        (Response(302, "/login/"), "/login/ has the status 404"),
        (Response(302, "http://localhost:8000/"), "visitor's own computer"),
        (page('<base href="/a/"><LINK rel="Stylesheet" href="é b.css">'), "/a/%C3%A9%20b.css has the status 404"),
        (page('<script src="/html"></script>'), "answered with HTML"),
        (page('<script type="module" src="//localhost:5173/a.js"></script>'), "visitor's own computer"),
        (page('<script src="http://other.test/a.js"></script>'), "blocked by browsers"),
    ],
)
def test_flaws(response: Response, flaw: str) -> None:
    (found,) = visit({"/": response}).flaws.values()
    assert flaw in found


@pytest.mark.parametrize(
    "response",
    [
        page('<script src="ok#a"></script><script src="//other.test/a"></script><script src="/elsewhere"></script>'),
        page('<!-- <script src="a"></script> --><template><img src="a"></template><script type="text/plain" src="a">'),
        page('<img src="data:,"><img src="//[a"><img src="//site.test:a/"><img src><link rel="next" href="a"><![a]>'),
        Response(200, html='<script src="http://site.test/ok">', policy="upgrade-insecure-requests"),
    ],
)
def test_no_flaw(response: Response) -> None:
    assert visit({"/": response}) == Findings()


@pytest.mark.parametrize("status", [401, 403])
def test_page_behind_a_login(status: int) -> None:
    found = visit({"/": Response(status)})
    assert not found.flaws
    assert f"has the status {status}, so no page was checked" in found.warnings[0]


@pytest.mark.parametrize(
    ("response", "warning"),
    [
        (page('<link rel="shortcut icon" href="a.ico">'), "a.ico has the status 404"),
        (page('<img src="/media/a.png">'), "PUBLIC_UPLOADS"),
        (Response(302, "/elsewhere"), "other.test, which was not checked"),
        (Response(404), "no stylesheet or script was checked"),
    ],
)
def test_warnings(response: Response, warning: str) -> None:
    found = visit({"/": response})
    assert not found.flaws
    assert warning in found.warnings[0]


@pytest.mark.parametrize("is_upload", [True, False])
def test_a_refused_upload_fails_the_trial(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_upload: bool) -> None:
    monkeypatch.setattr("litefs_django.deploy.on_machine.trial.is_upload", lambda path: is_upload)
    pages = {"https://site.test/": page('<img src="/media/a.png">')}
    flaws = find_flaws(lambda url, headers: pages.get(url, Response(403)), tmp_path, ["site.test"], "/")
    assert list(flaws) == (["refused image"] if is_upload else [])


def test_missing_page() -> None:
    found = visit({"/admin/login/": page('<link rel="stylesheet" href="/a.css">')})
    assert "/admin/login/ was checked instead" in found.warnings[0]
    assert list(found.flaws) == ["https://site.test/a.css"]
    assert "CHECK_PATH" in visit({}, "/typo/").flaws["site.test"]
    assert not visit({}, "/litefs/readiness").flaws


def test_cookies_and_other_domains() -> None:
    def get(url: str, headers: Mapping[str, str]) -> Response:
        if url == "https://b.test/":
            return Response(400)
        return Response(200) if headers.get("Cookie") == "a=1" else Response(302, "/", cookies=["a=1; Secure"])

    assert list(Visit(get, ["a.test", "b.test", "c.test"]).check("/").flaws) == ["b.test"]


@pytest.mark.parametrize("name", ["a.js?v=2", "a.0123456789ab.js", "a-BxK3_d9q.js"])
def test_a_new_version_has_the_same_flaw(name: str) -> None:
    assert list(visit({"/": page(f'<script src="{name}">')}).flaws) == ["https://site.test/a.js"]


@override_settings(STATIC_URL="/static/")
def test_trial_reads_the_static_directory(tmp_path: Path) -> None:
    """Like Caddy, it asks the site for a file that is missing there."""

    def get(url: str, headers: Mapping[str, str]) -> Response:
        if "/static/" in url:
            return Response(200 if "generated" in url else 404)
        return page(html)

    (tmp_path / "static").mkdir()
    (tmp_path / "static/a b.css").touch()
    names = ("static/a b.css?1", "static/c.css", "static/generated.css", "caddy.css")
    html = "".join(f'<link rel="stylesheet" href="{name}">' for name in names)
    assert list(find_flaws(get, tmp_path, ["site.test"], "/")) == ["https://site.test/static/c.css"]


def test_checks_outlast_a_crowd(tmp_path: Path) -> None:
    """The visit from outside and `status_of` in machine.sh repeat a request only if it was refused as an overload."""
    statuses: list[int] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(statuses.pop(0))
            if statuses:
                self.send_header(overload.HEADER, "1")
            self.end_headers()

        def log_message(self, *args: object) -> None:
            pass

    def connect(domain: str) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(path)
        return connection

    path = f"{tmp_path}/s"
    script = f"{machine.SCRIPT}\nSOCKET={path}\nstatus_of site.test /"
    with UnixStreamServer(path, Handler) as server:
        run_in_thread(lambda: server.serve_forever(0.01))
        try:
            for last in (200, 503):
                statuses += [503, 503, last]
                assert fetch(connect, "https://site.test/", {}).status == last
                statuses += [503, 503, last]
                assert subprocess.check_output(["bash", "-c", script], text=True) == f"{last} "
        finally:
            server.shutdown()
