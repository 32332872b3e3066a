from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.unit.deploy.checkout import Checkout
from tests.unit.deploy.oracle import Oracle


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


@pytest.fixture
def oracle(checkout: Checkout) -> Iterator[Oracle]:
    with ExitStack() as stack:
        yield Oracle(checkout, stack)
