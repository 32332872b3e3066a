"""Log records, with a handler that writes to the database."""

import logging
from collections.abc import Callable
from contextlib import suppress
from unittest.mock import Mock

import pytest
from django.db import OperationalError
from django.http import HttpRequest

from litefs_django.db import loading
from litefs_django.db.backends.sqlite3.error_handling import raise_for_request
from litefs_django.db.backends.sqlite3.writing import standby_wait
from litefs_django.db.current_request import RequestState
from litefs_django.db.log import SafeLogger
from litefs_django.exceptions import ForwardRequest, NotPrimaryError
from tests.support.messages import HANDLER_FAILED


def test_a_handler_whose_write_is_logged_and_fails(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    logger = SafeLogger(logging.getLogger(__name__))

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            logger.warning("Skipped its write")
            raise OSError("read-only")

    monkeypatch.setattr(logger.logger, "handlers", [Handler()])
    logger.warning("Skipped %s", "a write")
    printed = capsys.readouterr().err.splitlines()
    assert printed == ["Skipped its write", f"Skipped a write ({HANDLER_FAILED}: read-only)"]


def test_a_failing_handler_does_not_end_the_wait_for_the_standby(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under ASGI, this wait runs in the event loop, where Django refuses the handler's query."""
    handler = Mock(level=logging.WARNING, **{"handle.side_effect": RuntimeError("async context")})
    monkeypatch.setattr(logging.getLogger("litefs_django.db"), "handlers", [handler])
    monkeypatch.setattr(standby_wait, "_SLOW_STANDBY", -1)
    assert next(standby_wait.pauses(Mock())) > 0
    handler.handle.assert_called_once()


def log_a_crash(write: Callable[[], None]) -> None:
    """Log an exception to two handlers that call `write`, and ignore its errors."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            with suppress(OperationalError, ForwardRequest):
                write()

    logger = logging.Logger("site")  # noqa: LOG001  # no other test sees its handlers
    logger.handlers = [Handler(), Handler()]
    logger.error("Order %d has failed", 7, exc_info=ValueError("no stock"))


PRINTED = "Order 7 has failed\nValueError: no stock\n"


def test_a_record_that_is_skipped_while_the_site_loads_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    log_a_crash(lambda: loading.skip_write(Mock(), NotPrimaryError(), "INSERT INTO log VALUES (1) RETURNING id"))
    assert capsys.readouterr().err.count(PRINTED) == 1


@pytest.mark.parametrize("error", [NotPrimaryError(), OperationalError("LiteFS is down")])
def test_a_record_that_cannot_be_saved_is_printed(capsys: pytest.CaptureFixture[str], error: OperationalError) -> None:
    log_a_crash(lambda: raise_for_request(error, "default"))
    assert capsys.readouterr().err == PRINTED


@pytest.mark.parametrize(
    ("may_restart", "is_in_outage", "printed"), [(False, False, PRINTED), (True, True, PRINTED), (True, False, "")]
)
def test_a_record_of_a_view_is_printed_unless_the_primary_runs_the_view(
    capsys: pytest.CaptureFixture[str], may_restart: bool, is_in_outage: bool, printed: str
) -> None:
    with RequestState(HttpRequest(), may_restart=may_restart, skips_optional_writes=is_in_outage).as_current():
        log_a_crash(lambda: raise_for_request(NotPrimaryError(), "default"))
    assert capsys.readouterr().err == printed
