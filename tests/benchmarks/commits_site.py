"""Views and writers of the benchmark `commits`."""

from __future__ import annotations

import json
import random
import sys
import threading
import time
from collections.abc import Callable
from typing import Any
from uuid import uuid4

import django
from django.apps import apps
from django.db import connection, transaction
from django.db.models import F
from django.http import HttpRequest, HttpResponse
from django.urls import path

BOOKS = 1000


def create() -> None:
    apps.get_model("cluster", "Author").objects.create(name=uuid4().hex)


def atomic() -> None:
    books = apps.get_model("cluster", "Book").objects
    with transaction.atomic():
        book = books.get(pk=random.randint(1, BOOKS))
        create()
        books.filter(pk=book.pk).update(pages=F("pages") + 1)


WORK: dict[str, Callable[[], None]] = {"create": create, "atomic": atomic}


def view(request: HttpRequest, work: str) -> HttpResponse:
    WORK[work]()
    return HttpResponse()


urlpatterns = [path("<work>/", view)]


def repeat(work: Callable[[], object], threads: int, seconds: float, end: Callable[[], object] = lambda: None) -> Any:
    """Return the durations of all successful calls, the number of those within `seconds`, and the errors."""
    durations: list[float] = []
    in_time: list[None] = []
    errors: list[str] = []
    deadline = time.monotonic() + seconds

    def run() -> None:
        while (began := time.monotonic()) < deadline:
            try:
                work()
            except Exception as error:
                errors.append(repr(error))
                continue
            durations.append((now := time.monotonic()) - began)
            if now < deadline:
                in_time.append(None)
        end()

    running = [threading.Thread(target=run) for _ in range(threads)]
    for thread in running:
        thread.start()
    for thread in running:
        thread.join()
    return durations, len(in_time), errors


def serve_orders() -> None:
    """Run each line of stdin, and print its result."""
    django.setup()
    authors, books = (apps.get_model("cluster", name).objects for name in ("Author", "Book"))
    for line in sys.stdin:
        result: Any = None
        match json.loads(line):
            case "prepare":
                author = authors.create(name="first")
                books.bulk_create(books.model(author=author) for _ in range(BOOKS))
            case "count":
                result = authors.count()
            case work, threads, seconds:
                result = repeat(WORK[work], threads, seconds, lambda: connection.close())
        connection.close()
        print(json.dumps(result), flush=True)
