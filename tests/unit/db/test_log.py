"""Our own log records, with a handler that writes to the database."""

from __future__ import annotations

import logging

import pytest

from litefs_django.db.log import SafeLogger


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
    assert printed == ["Skipped its write", "Skipped a write (a log handler has failed: read-only)"]
