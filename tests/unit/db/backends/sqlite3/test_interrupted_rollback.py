"""A signal's exception in a rollback does not affect the thread's later requests."""

from contextvars import Context
from typing import Any

from django.http import HttpRequest

from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.current_request import RequestState
from tests.support.interrupts import Interrupter


def test_later_requests_can_be_forwarded() -> None:
    settings: Any = {"NAME": ":memory:", "OPTIONS": {}}
    connection = DatabaseWrapper(settings)
    interrupter = Interrupter(KeyboardInterrupt, depth=2)

    def check() -> None:
        interrupter.run(connection._rollback)
        with RequestState(HttpRequest()).as_current() as state:
            assert current_request.get_forwardable() is state, interrupter.place

    for _ in interrupter.points():
        Context().run(check)
