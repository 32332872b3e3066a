"""Views and a function that charge, write and wait, beside those of the shop. A second run would show."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from django.conf import settings
from django.db import connection
from django.http import HttpRequest, JsonResponse, StreamingHttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.static import serve

from litefs_django.decorators import never_repeat, runs_on_primary, writes
from tests.support.project import left_views, shop_views, urls
from tests.support.project.models import Tag
from tests.support.project.views import node, respond, who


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


def run_steps(name: str, steps: str, gate: str, service: str) -> str:
    charge = partial(shop_views.call_service, service, name)
    actions: dict[str, Callable[[], object]] = {
        "charge": charge,
        "charge_once": never_repeat(lambda: charge()),
        "wait": lambda: _wait(name, gate),
        "wait_in_commit": lambda: _wait_in_commit(name, gate),
        "write": lambda: Tag.objects.create(name=name),
        "write_nothing": lambda: Tag.objects.filter(pk=0).update(name=name),
        "thread": lambda: _in_thread(Tag.objects.create, name=name),
        "crash": lambda: os.kill(os.getpid(), signal.SIGKILL),
        "freeze": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    }
    for step in steps.split(","):
        actions[step]()
    return node()


def _run_view(request: HttpRequest) -> JsonResponse:
    run_steps(**request.GET.dict())
    return respond()


def _stream(request: HttpRequest) -> StreamingHttpResponse:
    def chunks() -> Iterator[bytes]:
        yield _run_view(request).content

    return StreamingHttpResponse(chunks())


@runs_on_primary
def call(name: str, steps: str, gate: str, service: str) -> str:
    return run_steps(name, steps, gate, service)


urlpatterns = [
    path("steps/", csrf_exempt(_run_view)),
    path("stream/", csrf_exempt(_stream)),
    path("once/", never_repeat(_run_view)),
    path("writes/", writes(_run_view)),
    path("writes/who/", writes(who)),
    path("static/<path:name>", lambda request, name: serve(request, name, settings.STATIC_ROOT)),
    *left_views.urlpatterns,
    *shop_views.urlpatterns,
    *urls.urlpatterns,
]
