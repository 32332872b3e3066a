from pathlib import Path
from typing import Any

import pytest

from tests.unit.forwarding.nodes import Site


@pytest.fixture
def site(settings: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Site:
    return Site(settings, monkeypatch, tmp_path)
