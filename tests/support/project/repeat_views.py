"""A view and a function that run the steps in their argument. Their rows have no key, so a second run would show."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

from django.core.cache import caches
from django.core.signals import request_started
from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse, StreamingHttpResponse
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


def _in_thread(function: Callable[..., object], *args: Any, **kwargs: Any) -> None:
    with ThreadPoolExecutor(1) as thread:
        thread.submit(function, *args, **kwargs).result()


def _create_in_block(name: str) -> None:
    with transaction.atomic():
        Tag.objects.create(name=name)


@runs_on_primary
def create(name: str) -> None:
    Tag.objects.create(name=name)


def run_steps(name: str, steps: str, gate: str) -> str:
    actions: dict[str, Callable[[], object]] = {
        "wait": lambda: _wait(name, gate),
        "wait_in_commit": lambda: _wait_in_commit(name, gate),
        "write": lambda: Tag.objects.create(name=name),
        "second": lambda: Tag.objects.using("second").create(name=name),
        "atomic": lambda: _create_in_block(name),
        "thread": lambda: _in_thread(Tag.objects.create, name=name),
        "call_in_thread": lambda: _in_thread(create, name),
        "nothing": lambda: Tag.objects.filter(pk=0).update(name=name),
        "cache": lambda: caches["table"].set(name, 1),
        "crash": lambda: os.kill(os.getpid(), signal.SIGKILL),
        "freeze": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    }
    _say(f"begins {name}")
    for step in steps.split(","):
        actions[step]()
    return node()


def _run_view(request: HttpRequest) -> JsonResponse:
    run_steps(request.GET["name"], request.GET["steps"], request.GET["gate"])
    return respond()


def _stream(request: HttpRequest) -> StreamingHttpResponse:
    def chunks() -> Iterator[bytes]:
        yield _run_view(request).content

    return StreamingHttpResponse(chunks())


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
    path("stream/", csrf_exempt(_stream)),
    path("once/", csrf_exempt(never_repeat(_run_view))),
    *urls.urlpatterns,
]
