"""The behaviour of other packages' internals, as tests/unit/contracts/README.md lists them. An upgrade fails here first."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar
from unittest.mock import patch

T = TypeVar("T")

COVERED: set[str] = set()


def covers(*names: str) -> Callable[[T], T]:
    """Declare the names of that page for which a test is the contract."""
    COVERED.update(names)
    return lambda test: test


def spy(owner: type, name: str) -> Any:
    """Return a context manager that records the calls of a method, which still runs."""
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))
