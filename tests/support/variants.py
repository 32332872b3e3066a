"""Parameters that move one variant of a test to a longer run. tests/README.md describes the markers."""

from functools import partial

import pytest

from tests.released import LAST, is_in_history

slow = partial(pytest.param, marks=pytest.mark.slow)
exhaustive = partial(pytest.param, marks=pytest.mark.exhaustive)

# For tests that start their own servers.
uvicorn_is_slow = pytest.mark.parametrize("server", ["gunicorn", slow("uvicorn")])
# For rules whose code is the same with WSGI and ASGI.
uvicorn_is_exhaustive = pytest.mark.parametrize("server", ["gunicorn", exhaustive("uvicorn")])


# Hosted CI services often clone only the last commit.
runs_last_release = pytest.mark.xfail(not is_in_history(LAST), reason=f"This clone lacks {LAST}.", run=False)
