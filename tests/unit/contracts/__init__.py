"""The behaviour of other packages' internals, as README.md lists them. An upgrade fails here first."""

from typing import Any
from unittest.mock import patch


def spy(owner: type, name: str) -> Any:
    """Return a context manager that records the calls of a method, which still runs."""
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))
