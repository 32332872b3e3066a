"""A process that serves pages for pages.py: `PATH COUNT` on stdin returns the mean time of a page in ms.

`write` writes a row, and returns an empty line. With the argument `fill`, the process fills the database and ends.
"""

from __future__ import annotations

import asyncio
import io
import os
import sys
import time
from collections.abc import Callable
from typing import Any

import django

MESSAGES = 1000


def main(interface: str) -> None:
    django.setup()
    if interface == "fill":
        _fill()
        return
    from django.contrib.auth.models import User
    from django.db import connections

    serve = _wsgi() if interface == "wsgi" else _asgi()
    for line in sys.stdin:
        if line == "write\n":
            User.objects.filter(username="user0").update(first_name=os.getpid())
            print(flush=True)
            continue
        path, count = line.split()
        connections.settings["default"]["ATOMIC_REQUESTS"] = "ATOMIC_REQUESTS" in path
        began = time.perf_counter()
        for _ in range(int(count)):
            serve(path)
        print((time.perf_counter() - began) / int(count) * 1000, flush=True)


def _fill() -> None:
    from django.contrib.auth.models import User
    from django.core.management import call_command

    from board.models import Message

    call_command("migrate", verbosity=0)
    authors = User.objects.bulk_create(User(username=f"user{number}") for number in range(50))
    for number in range(MESSAGES):
        Message.objects.create(author=authors[number % 50], text=f"Message {number}")


def _wsgi() -> Callable[[str], None]:
    from django.core.wsgi import get_wsgi_application

    handler: Any = get_wsgi_application()
    environ = {
        "REQUEST_METHOD": "GET",
        "SERVER_NAME": "127.0.0.1",
        "SERVER_PORT": "80",
        "wsgi.input": io.BytesIO(),
        "wsgi.url_scheme": "http",
    }

    def serve(path: str) -> None:
        response = handler({**environ, "PATH_INFO": path}, lambda status, headers: None)
        assert response.status_code == 200, response.content
        assert b"Message " in response.content
        response.close()

    return serve


def _asgi() -> Callable[[str], None]:
    from django.core.asgi import get_asgi_application

    handler: Any = get_asgi_application()
    scope = {"type": "http", "method": "GET", "query_string": b"", "headers": [(b"host", b"localhost")]}
    loop = asyncio.new_event_loop()

    async def answer(path: str) -> None:
        messages = []
        is_received = False

        async def receive() -> dict[str, Any]:
            nonlocal is_received
            if is_received:
                await asyncio.Event().wait()  # the client stays connected
            is_received = True
            return {"type": "http.request", "body": b""}

        async def send(message: dict[str, Any]) -> None:
            messages.append(message)

        await handler({**scope, "path": path}, receive, send)
        assert messages[0]["status"] == 200
        assert b"Message " in messages[1]["body"]

    return lambda path: loop.run_until_complete(answer(path))


if __name__ == "__main__":
    main(sys.argv[1])
