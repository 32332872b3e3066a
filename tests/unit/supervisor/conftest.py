import logging
from collections.abc import Iterator

import pytest


class _Messages(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.found.append(record.getMessage())


@pytest.fixture
def logged() -> Iterator[list[str]]:
    """The messages that the supervisor's modules log during the test."""
    logger, handler = logging.getLogger("litefs_django.supervisor"), _Messages()
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    yield handler.found
    logger.removeHandler(handler)
    logger.setLevel(logging.NOTSET)
