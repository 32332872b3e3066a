"""The project as an ASGI application with a WebSocket consumer."""

import json
import os
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.db import connection


def get_application() -> Any:
    site = get_asgi_application()

    async def application(scope: Any, receive: Any, send: Any) -> None:
        await (_consume if scope["type"] == "websocket" else site)(scope, receive, send)

    return application


@sync_to_async
def _save(name: str) -> None:
    from tests.support.project.models import Tag

    Tag.objects.create(name=name)
    connection.close()


def _describe(scope: Any) -> str:
    return json.dumps(
        {
            "node": settings.LITEFS.get("NODE"),
            "path": scope["path"],
            "query": scope["query_string"].decode(),
            "scheme": scope["scheme"],
            "client": scope["client"][0],
            "subprotocols": list(scope["subprotocols"]),
            "headers": {name.decode(): value.decode("latin-1") for name, value in scope["headers"]},
        }
    )


async def _consume(scope: Any, receive: Any, send: Any) -> None:
    """Send the scope, and then each message back. "save NAME" also writes a tag, and "close CODE" closes.

    /online/NAME writes that tag when its connection has ended.
    """
    await receive()
    os.write(1, f"a consumer runs for {scope['path']}\n".encode())
    if scope["path"] == "/closed/":
        await send({"type": "websocket.close"})
        return
    if scope["path"] == "/denied/":
        await send({"type": "websocket.http.response.start", "status": 401, "headers": [(b"x-reason", b"login")]})
        await send({"type": "websocket.http.response.body", "body": b"Log in first."})
        return
    headers = [(b"set-cookie", b"one=1"), (b"set-cookie", b"two=2")]
    await send({"type": "websocket.accept", "subprotocol": [None, *scope["subprotocols"]][-1], "headers": headers})
    await send({"type": "websocket.send", "text": _describe(scope)})
    while (message := await receive())["type"] == "websocket.receive":
        command, _, argument = (message.get("text") or "").partition(" ")
        if command == "close":
            await send({"type": "websocket.close", "code": int(argument), "reason": "as asked"})
            return
        if command == "save":
            await _save(argument)
        await send(message | {"type": "websocket.send"})
    if scope["path"].startswith("/online/"):
        await _save(scope["path"].removeprefix("/online/"))
    os.write(1, f"{scope['path']} is closed with {int(message['code'])}\n".encode())
