"""The conditions around DEBUG that stop a first deploy (E116)."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from litefs_django.deploy.review.debug_lines import sharing_the_condition
from tests.unit.deploy.checkout import FIRST, Checkout

OFF = 'if "ON_HOST" in os.environ:\n    DEBUG = False\n'


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        (OFF, []),
        (f'{OFF}else:\n    DEBUG = True\nTOKEN = os.environ["TOKEN"]', []),
        (f'{OFF}    ALLOWED_HOSTS = ["site.test"]\n    SESSION_COOKIE_SECURE = True', []),
        ('DEBUG = os.environ.get("ENV") != "live"', []),
        ('MODE = env("MODE")\nDEBUG = MODE != "live"\nTOKEN = env("TOKEN")', []),
        ('if (BASE_DIR / "live").exists():\n    DEBUG = False\nMEDIA_ROOT = BASE_DIR / "media"', []),
        (f'{OFF}    PAYMENTS = "live"', [1]),
        (f'{OFF}else:\n    INSTALLED_APPS += ["silk"]', [1]),
        (f'{OFF}PAYMENTS = "live" if os.getenv("ON_HOST") else "sandbox"', [3]),
        ('MODE = env("MODE")\nDEBUG = MODE != "live"\nif MODE == "live":\n    PAYMENTS = "live"', [3]),
        ('if socket.gethostname() == "a":\n    DEBUG = False\nIS_LIVE = socket.gethostname() == "a"', [3]),
        ('if os.getenv("live"):\n    DEBUG = False\nif os.getenv("live"):\n    PAYMENTS = "live"', [3]),
        ('if os.getenv("live"):\n    DEBUG = False\nTOKEN = os.getenv("token")', []),
        ('if "runserver" not in sys.argv:\n    DEBUG = False\nIS_LIVE = "runserver" not in sys.argv', [3]),
    ],
)
def test_conditions(source: str, lines: list[int]) -> None:
    assert sorted({line for _, line in sharing_the_condition({Path(): ast.parse(source)})}) == lines


@pytest.mark.slow
def test_a_condition_that_only_turns_debug_off(checkout: Checkout) -> None:
    checkout.add({"shop/settings.py": OFF.strip()})
    assert not checkout.deploy(*FIRST, "--dry-run").refusal
    checkout.add({"shop/settings.py": '    PAYMENTS = "live"\npass'})
    assert "also chooses other settings: shop/settings.py:" in checkout.deploy(*FIRST, "--dry-run").refusal
