"""Settings that get their values for development on the machines (E116)."""

from pathlib import Path

import pytest

from litefs_django.deploy.project.loading import Loader
from litefs_django.deploy.review.debug_mode import DebugEffects, find_debug_effects
from tests.unit.deploy.checkout import FIRST, Checkout

OFF = 'if "ON_HOST" in os.environ:\n    DEBUG = False\n'
MODE = 'MODE = os.getenv("SITE_MODE", "dev")\nDEBUG = MODE != "live"\n'
PAYMENTS = ["PAYMENTS"]
NONE = DebugEffects(settings=[])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("source", "effects"),
    [
        ("", NONE),
        ("if DEBUG:\n    print('development')\nNOW = os.urandom(9).hex()", NONE),
        (f'{OFF}    ALLOWED_HOSTS = ["site.test"]', NONE),
        (MODE, NONE),
        ('PAYMENTS = "sandbox" if DEBUG else "live"', DebugEffects(settings=PAYMENTS)),
        ("def is_open():\n    return DEBUG\nPAYMENTS = is_open()", DebugEffects(settings=PAYMENTS)),
        ('if not DEBUG:\n    PAYMENTS = os.environ["KEY"]', DebugEffects(error="KeyError: 'KEY'")),
        (f'{OFF}    PAYMENTS = "live"', DebugEffects(settings=PAYMENTS, switch="ON_HOST=1")),
        (
            f'{MODE}if MODE == "live":\n    PAYMENTS = os.environ["KEY"]',
            DebugEffects(settings=PAYMENTS, switch="SITE_MODE=live"),
        ),
    ],
)
def test_effects(checkout: Checkout, tmp_path: Path, source: str, effects: DebugEffects) -> None:
    (checkout.path / "shop/settings.py").write_text(f"import os\nDEBUG = True\n{source}")
    text = "from shop.settings import *\nDEBUG = False\nALLOWED_HOSTS = []"
    loader = Loader.for_checkout(checkout.path, tmp_path / "temporary")
    assert find_debug_effects(loader, text, loader.load_settings(text), checkout.path) == effects


@pytest.mark.slow
def test_the_variable_that_selects_production(checkout: Checkout) -> None:
    checkout.add({"shop/settings.py": f'{OFF}    PAYMENTS = "live"'})
    result = checkout.deploy(*FIRST, "--dry-run")
    assert "values for development of these settings: PAYMENTS." in result.refusal
    checkout.follow(result)
    assert not checkout.deploy(*FIRST, "--dry-run").refusal
