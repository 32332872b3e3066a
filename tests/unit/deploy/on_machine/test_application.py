import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from django.core.signals import got_request_exception
from django.http import HttpResponse
from django.test import Client

from litefs_django.decorators import reads
from litefs_django.deploy.layout import MAX_WAIT
from litefs_django.deploy.on_machine import application, real_ip
from litefs_django.forwarding import routing

AGES = pytest.mark.parametrize(("age", "runs"), [(MAX_WAIT - 10, True), (MAX_WAIT + 10, False)])


@pytest.fixture(autouse=True)
def _keep_the_handlers(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(application, "print_warnings", lambda: None)
    yield
    got_request_exception.disconnect(application._log_failing_error_page)


def wsgi_site(environ: dict[str, Any], start_response: Any) -> list[bytes]:
    return [environ["REMOTE_ADDR"].encode()]


async def asgi_site(scope: dict[str, Any], receive: Any, send: Any) -> None:
    await send({"body": scope["client"][0].encode(), "headers": scope["headers"]})


@AGES
def test_wsgi_request_that_has_waited(age: int, runs: bool) -> None:
    environ = {"HTTP_X_REQUEST_START": str(int(time.time()) - age), "HTTP_X_FORWARDED_FOR": "192.0.2.1"}
    (body,) = application.wsgi(f"{__name__}.wsgi_site")(environ, lambda *arguments: None)
    assert body.startswith(b"192.0.2.1" if runs else b"Nothing was saved")


@AGES
def test_asgi_request_that_has_waited(age: int, runs: bool) -> None:
    sent = []

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    headers = [(b"x-request-start", b"%d" % (time.time() - age)), (b"x-forwarded-for", b"192.0.2.1")]
    scope = {"type": "http", "path": "/", "headers": headers}
    asyncio.run(application.asgi(f"{__name__}.asgi_site")(scope, None, send))
    assert sent[-1]["body"].startswith(b"192.0.2.1" if runs else b"Nothing was saved")


def wsgi_real_ip(environ: dict[str, Any], start_response: Any) -> str | None:
    return environ.get("HTTP_X_REAL_IP")


@pytest.mark.parametrize(
    ("environ", "address"),
    [
        ({"PATH_INFO": "/", "HTTP_X_FORWARDED_FOR": "192.0.2.1", "HTTP_X_REAL_IP": "forged"}, "192.0.2.1"),
        ({"PATH_INFO": "/litefs/other", "HTTP_X_FORWARDED_FOR": "2001:db8::1"}, "2001:db8::1"),
        ({"PATH_INFO": "/"}, "127.0.0.1"),  # the deploy's own visit
        ({"PATH_INFO": "/litefs/readiness"}, None),
    ],
)
def test_real_ip_under_wsgi(environ: dict[str, str], address: str | None) -> None:
    assert application.wsgi(f"{__name__}.wsgi_real_ip")(environ, None) == address


def test_real_ip_in_a_rehearsal(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.LITEFS = {"ENABLED": False}
    monkeypatch.setitem(settings.DATABASES["default"], "NAME", "/copies/db.sqlite3")
    assert application.wsgi(f"{__name__}.wsgi_real_ip")({"PATH_INFO": "/litefs/liveness"}, None) == "127.0.0.1"


@pytest.mark.parametrize("kind", ["http", "websocket"])
def test_real_ip_under_asgi(kind: str) -> None:
    send = AsyncMock()
    forwarded = (b"x-forwarded-for", b"192.0.2.1")
    scope = {"type": kind, "path": "/", "headers": [(b"x-real-ip", b"forged"), forwarded, (b"x-real-ip", b"again")]}
    asyncio.run(application.asgi(f"{__name__}.asgi_site")(scope, None, send))
    assert send.call_args.args[0]["headers"] == [forwarded, (b"x-real-ip", b"192.0.2.1")]


def test_a_lifespan_gets_no_headers() -> None:
    assert real_ip.with_header({"type": "lifespan"}) == {"type": "lifespan"}


@pytest.mark.parametrize("source", ["", "setting", "decorator"])
def test_a_server_reports_reads(source: str, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LITEFS_READS_FILE", str(tmp_path / "reads"))
    monkeypatch.setattr(routing, "_in_use", set())
    settings.LITEFS = {**settings.LITEFS, "READS": ["/blog/*"] if source == "setting" else []}
    if source == "decorator":
        reads(lambda request: HttpResponse())
    application.wsgi(f"{__name__}.wsgi_site")
    assert (tmp_path / "reads").exists() == bool(source)


def test_an_error_page_that_fails(settings: Any, caplog: pytest.LogCaptureFixture) -> None:
    loader = ("django.template.loaders.locmem.Loader", {"404.html": "{% broken %}"})
    settings.TEMPLATES = [
        {"BACKEND": "django.template.backends.django.DjangoTemplates", "OPTIONS": {"loaders": [loader]}}
    ]
    settings.MIDDLEWARE = []
    application.wsgi(f"{__name__}.wsgi_site")
    assert Client(raise_request_exception=False).get("/missing/").status_code == 500
    assert "Invalid block tag on line 1: 'broken'" in caplog.text
