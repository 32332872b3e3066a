from __future__ import annotations

import asyncio
import logging
import time
from typing import Any

import pytest

from litefs_django.deploy.layout import MAX_WAIT
from litefs_django.deploy.on_machine import application

pytestmark = pytest.mark.parametrize(("age", "runs"), [(MAX_WAIT - 10, True), (MAX_WAIT + 10, False)])


@pytest.fixture(autouse=True)
def _keep_the_handlers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("django.request"), "handlers", [])


def wsgi_site(environ: dict[str, Any], start_response: Any) -> list[bytes]:
    return [environ["REMOTE_ADDR"].encode()]


async def asgi_site(scope: dict[str, Any], receive: Any, send: Any) -> None:
    await send({"body": scope["client"][0].encode()})


def test_wsgi_request_that_has_waited(age: int, runs: bool) -> None:
    environ = {"HTTP_X_REQUEST_START": str(int(time.time()) - age), "HTTP_X_FORWARDED_FOR": "192.0.2.1"}
    (body,) = application.wsgi(f"{__name__}.wsgi_site")(environ, lambda *arguments: None)
    assert body.startswith(b"192.0.2.1" if runs else b"Nothing was saved")


def test_asgi_request_that_has_waited(age: int, runs: bool) -> None:
    sent = []

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    headers = [(b"x-request-start", b"%d" % (time.time() - age)), (b"x-forwarded-for", b"192.0.2.1")]
    asyncio.run(application.asgi(f"{__name__}.asgi_site")({"type": "http", "headers": headers}, None, send))
    assert sent[-1]["body"].startswith(b"192.0.2.1" if runs else b"Nothing was saved")
