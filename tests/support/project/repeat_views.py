"""A view and a function that run the steps in their argument. Their rows have no key, so a second run would show."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

from django.core.cache import caches
from django.core.signals import request_started
from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

from litefs_django import decorators
from litefs_django.decorators import runs_on_primary
from tests.support.project import urls
from tests.support.project.models import Tag
from tests.support.project.views import node, respond

# Nodes of format 7 lack this decorator.
never_repeat = getattr(decorators, "never_repeat", decorators.writes)


def _say(line: str) -> None:
    """Use one write, so that the lines of several threads do not mix."""
    os.write(1, f"{line}\n".encode())


def _wait(name: str, gate: str) -> None:
    """Wait if this node is the first one to get here, until the gate opens."""
    try:
        Path(f"{gate}-{name}").touch(exist_ok=False)
    except FileExistsError:
        return
    _say(f"holds {name}")
    while not Path(gate).exists():
        time.sleep(0.01)


def _wait_in_commit(name: str, gate: str) -> None:
    """Let the next commit wait after SQLite has made it, before the backend has confirmed it."""
    connection.ensure_connection()
    confirmation = connection.connection.transaction.confirmation

    def confirm(*args: Any, **kwargs: Any) -> None:
        del confirmation.confirm
        _wait(name, gate)
        confirmation.confirm(*args, **kwargs)

    confirmation.confirm = confirm


def run_steps(name: str, steps: str, gate: str) -> str:
    _say(f"begins {name}")
    for step in steps.split(","):
        match step:
            case "wait":
                _wait(name, gate)
            case "wait_in_commit":
                _wait_in_commit(name, gate)
            case "write":
                Tag.objects.create(name=name)
            case "second":
                Tag.objects.using("second").create(name=name)
            case "atomic":
                with transaction.atomic():
                    Tag.objects.create(name=name)
            case "nothing":
                Tag.objects.filter(pk=0).update(name=name)
            case "cache":
                caches["table"].set(name, 1)
            case "crash":
                os.kill(os.getpid(), signal.SIGKILL)
    return node()


def _run_view(request: HttpRequest) -> JsonResponse:
    run_steps(request.GET["name"], request.GET["steps"], request.GET["gate"])
    return respond()


@runs_on_primary
def call(name: str, steps: str, gate: str) -> str:
    return run_steps(name, steps, gate)


def call_once(name: str, steps: str, gate: str) -> str:
    return run_steps(name, steps, gate)


call_once = runs_on_primary(never_repeat(call_once))


def write_at_start(environ: Any = None, scope: Any = None, **arguments: Any) -> None:
    query = environ["QUERY_STRING"] if environ else scope["query_string"].decode()
    for name in parse_qs(query).get("at_start", []):
        Tag.objects.create(name=name)


request_started.connect(write_at_start)

urlpatterns = [
    path("steps/", csrf_exempt(_run_view)),
    path("once/", csrf_exempt(never_repeat(_run_view))),
    *urls.urlpatterns,
]
