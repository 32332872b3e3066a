"""Parameters that move one variant of a test to a longer run. tests/README.md describes the markers."""

from __future__ import annotations

from functools import partial

import pytest

from tests.released import since

slow = partial(pytest.param, marks=pytest.mark.slow)
exhaustive = partial(pytest.param, marks=pytest.mark.exhaustive)

# For tests that start their own servers.
uvicorn_is_slow = pytest.mark.parametrize("server", ["gunicorn", slow("uvicorn")])
# For rules whose code is the same with WSGI and ASGI.
uvicorn_is_exhaustive = pytest.mark.parametrize("server", ["gunicorn", exhaustive("uvicorn")])


def releases_since(oldest: str) -> pytest.MarkDecorator:
    """Run a test with each `release` from this one on. CI runs none: it opens the frozen data instead."""
    return pytest.mark.parametrize("release", [exhaustive(each) for each in since(oldest)])
