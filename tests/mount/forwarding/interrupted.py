"""Inject a fault at each possible moment of a request: a role change, a stopped LiteFS, an SQLite error.

`python -m tests.mount.forwarding.interrupted` prints a line of JSON: the mistakes, and a count of each status. LiteFS
is real. The faults are simulated, because real ones cannot be timed to a statement.
"""

import json
import logging
import sqlite3
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count
from typing import Any

import django
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

from litefs_django.conf import site_conf
from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile, Role
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.forwarding import waiting
from litefs_django.ipc.node_file import NodeFile

SQLITE_ERRORS = {
    "busy": ("database is locked", sqlite3.SQLITE_BUSY),
    "write": ("disk I/O error", sqlite3.SQLITE_IOERR_WRITE),
    "protocol": ("locking protocol", sqlite3.SQLITE_PROTOCOL),
}


@dataclass
class Fault:
    """A fault that begins at call number `first` and lasts for `length` calls. 0 disables it."""

    what: str
    first: int = 0
    length: int = 1
    count: int = 0

    def strikes(self) -> bool:
        self.count += 1
        return 0 < self.first <= self.count < self.first + self.length


look = Fault("replica")
statement = Fault("busy")
supervisor = Fault("litefs is down", length=5)

starts = Counter[str]()

_role = DatabaseFile.role
_run = GuardedConnection.run
_generation = NodeFile.generation


def role(database_file: DatabaseFile, device: int) -> Role:
    return Role(look.what) if look.strikes() else _role(database_file, device)


def generation(node_file: NodeFile) -> int | None:
    return 1 if supervisor.strikes() else _generation(node_file)


def run(guarded: GuardedConnection, kind: StatementKind, execute: Callable[[], Any]) -> Any:
    def fails() -> Any:
        if statement.strikes():
            message, code = SQLITE_ERRORS[statement.what]
            error = sqlite3.OperationalError(message)
            error.sqlite_errorcode = code
            raise error
        return execute()

    return _run(guarded, kind, fails)


# Views that each create one tag.


def tag(name: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO cluster_tag (name) VALUES (%s)", [name])


def plain(name: str) -> None:
    tag(name)


def in_atomic(name: str) -> None:
    with transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM cluster_tag")
        with transaction.atomic():
            tag(name)


def after_rollback(name: str) -> None:
    with suppress(ZeroDivisionError), transaction.atomic():
        tag(f"{name}-rolled-back")
        raise ZeroDivisionError
    with transaction.atomic():
        with suppress(ZeroDivisionError), transaction.atomic():
            tag(f"{name}-rolled-back")
            raise ZeroDivisionError
        tag(name)


def on_commit(name: str) -> None:
    with transaction.atomic():
        transaction.on_commit(lambda: tag(name))
        with connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM cluster_tag")


def by_hand(name: str) -> None:
    transaction.set_autocommit(False)
    try:
        tag(name)
        transaction.commit()
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


VIEWS = {each.__name__: each for each in (plain, in_atomic, after_rollback, on_commit, by_hand)}


@csrf_exempt
def view(request: HttpRequest, how: str) -> HttpResponse:
    starts[request.GET["name"]] += 1
    VIEWS[how](request.GET["name"])
    return HttpResponse()


urlpatterns = [path("<str:how>/", view)]


class Thread:
    """One thread of a WSGI server, which processes requests one by one."""

    def __init__(self) -> None:
        self._application = get_wsgi_application()
        settings = site_conf.get_settings()
        self._database = settings.mount_path / settings.databases[0].name
        self._requests = 0
        self.statuses = Counter[int]()
        self.mistakes: list[str] = []

    def fetch(self, method: str, how: str, name: str) -> tuple[int, bytes]:
        statuses: list[str] = []
        request = RequestFactory(SERVER_NAME="127.0.0.1").generic(method, f"/{how}/?name={name}")

        def start_response(status: str, *args: Any) -> Any:
            statuses.append(status)

        response = self._application(request.environ, start_response)
        content = b"".join(response)
        response.close()
        return int(statuses[0][:3]), content

    def rows(self, name: str) -> int:
        """Return the number of committed rows with this name."""
        with closing(sqlite3.connect(f"file:{self._database}?mode=ro", uri=True)) as outside:
            (count,) = outside.execute("SELECT count(*) FROM cluster_tag WHERE name = ?", [name]).fetchone()
        return int(count)

    def try_with(self, fault: Fault, method: str, how: str) -> bool:
        """Send a request with this fault, then another one. Return False if the first ended before the fault."""
        self._requests += 1
        name, after = f"{how}-{self._requests}", f"after-{self._requests}"
        fault.count = 0
        status, content = self.fetch(method, how, name)
        has_struck, fault.first = fault.count >= fault.first, 0
        self.statuses[status] += 1
        found = self.rows(name)
        next_status, _ = self.fetch("POST", "plain", after)
        is_true = found in {200: (1,), 503: (0,)}.get(status, (0, 1)) and not self.rows(f"{name}-rolled-back")
        is_true = is_true and not (b"<h1>Not saved</h1>" in content and found)
        is_true = is_true and starts[name] <= 1
        if not is_true or next_status != 200 or self.rows(after) != 1:
            met = f"{method} {how}, {fault.what} x {fault.length}"
            self.mistakes.append(f"{met}: {status} with {found} rows, then {next_status} with {self.rows(after)}")
            connection.discard()
        return has_struck


def faults() -> Iterator[Fault]:
    for what in ("replica", "gone"):
        for length in (1, 5):
            look.what, look.length = what, length
            yield look
    yield supervisor
    for statement.what in SQLITE_ERRORS:
        yield statement


def main() -> None:
    django.setup()
    DatabaseFile.role = role
    GuardedConnection.run = run
    NodeFile.generation = generation
    waiting.MIN_PAUSE = 0.001  # the faults last for a number of calls, not for a time
    logging.disable()  # formatting tracebacks is slow
    thread = Thread()
    if connection.settings_dict["ATOMIC_REQUESTS"]:
        # Django forbids set_autocommit() in a transaction.
        del VIEWS["by_hand"]
    # A GET runs the same code, but its transaction begins differently.
    for method, how in [*(("POST", how) for how in VIEWS), ("GET", "in_atomic")]:
        for fault in faults():
            for first in count(1, step=supervisor.length if fault is supervisor else 1):
                fault.first = first
                if not thread.try_with(fault, method, how):
                    break
    print(json.dumps([thread.mistakes, thread.statuses]))


if __name__ == "__main__":
    # Django would import the views again, with another `starts`.
    sys.modules[__spec__.name] = sys.modules[__name__]
    main()
