"""The URLs of the soak test: those of visits.py, a ledger in any database on the mount, and shared files."""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from django.conf import settings
from django.db import DatabaseError, connections, transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

from tests.support.project import ledger, versioned_files, visits


def alias_of(database: str) -> str:
    """Return the alias for a file name. Add a tenant's database at its first use."""
    default = connections.settings["default"]
    if database == Path(default["NAME"]).name:
        return "default"
    alias = Path(database).stem
    if alias not in connections.settings:
        # A new dictionary, because other threads iterate over the old one.
        vars(connections)["settings"] = connections.settings | {alias: default | {"NAME": database}}
    return alias


def on_mount(name: str) -> Path:
    return Path(str(settings.LITEFS["MOUNT_PATH"]), name)


def read(database: str, tables: Sequence[str] = ledger.SMALL_TABLES, hold: float = 0.0) -> dict[str, Any]:
    position = _position(database)
    with connections[alias_of(database)].cursor() as cursor:
        return {"version": ledger.read(cursor, tables, hold), "position": position}


def transfer(database: str, name: str) -> dict[str, Any]:
    alias = alias_of(database)
    with transaction.atomic(alias), connections[alias].cursor() as cursor:
        version = ledger.transfer(cursor, name)
    return {"version": version, "position": _position(database)}


def _position(database: str) -> str:
    with suppress(OSError):  # LiteFS may be down
        return on_mount(f"{database}-pos").read_text().strip()
    return ""


def view(request: HttpRequest) -> JsonResponse:
    arguments = json.loads(request.GET["arguments"])
    return JsonResponse(transfer(**arguments) if request.method == "POST" else read(**arguments))


def bad_request(request: HttpRequest, exception: BaseException) -> JsonResponse:
    """Report a session that has waited too long for a large write like any other write. Django makes it a 400."""
    while exception.__context__ is not None and not isinstance(exception, DatabaseError):
        exception = exception.__context__
    is_timeout = str(exception) == "database is locked"
    return JsonResponse({"error": f"{type(exception).__name__}: {exception}"}, status=500 if is_timeout else 400)


urlpatterns = [*visits.urlpatterns, path("ledger/", view), path("file/<name>", versioned_files.view)]
handler400 = bad_request
handler500 = visits.server_error
