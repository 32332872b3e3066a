"""The checks on the owner's computer have production's secrets, and change nothing real."""

import pytest

from tests.unit.deploy.checkout import FIRST
from tests.unit.deploy.oracle import THROUGH_A_LIBRARY, Oracle

UNTRIED = "A part of the site's start was not tried here, because it "
CONNECT = "if 'PORT' in os.environ: ways.connect(int(os.environ['PORT']))"
READY = f"""
    import os
    from django.apps import AppConfig
    from shop import ways
    class Shop(AppConfig):
        name = "shop"
        def ready(self):
            {CONNECT}
"""


@pytest.mark.exhaustive
def test_a_dry_run_of_the_oracle(oracle: Oracle) -> None:
    oracle.add_writes()
    with oracle.unchanged():
        result = oracle.checkout.deploy(*FIRST, "--dry-run")
    assert not result.refusal
    assert UNTRIED in result.stdout


@pytest.mark.slow
def test_an_app_that_needs_a_service(oracle: Oracle) -> None:
    oracle.checkout.add({".env.production": f"PORT={oracle.port}", "shop/apps.py": READY})
    like_mysql = """
        from django.core import checks
        from django.db import connections
        @checks.register
        def check_version(databases, **options):
            if "PORT" in os.environ and "old" in (databases or ()):
                connections["old"].connect()
            return []
    """
    oracle.checkout.add({"shop/settings.py": 'DATABASES["old"] = {}', "shop/apps.py": like_mysql})
    result = oracle.checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    assert f"{UNTRIED}connects to 127.0.0.1." in result.stdout
    assert not oracle.take_contacts()


@pytest.mark.exhaustive
def test_a_module_that_needs_a_service(oracle: Oracle) -> None:
    module = f"import os\nfrom shop import ways\n{CONNECT}"
    oracle.checkout.add({".env.production": f"PORT={oracle.port}", "shop/models.py": module})
    assert 'skip this code if "LITEFS_REHEARSAL" is in os.environ' in oracle.checkout.deploy(*FIRST).refusal
    skipping = module.replace("if ", "if 'LITEFS_REHEARSAL' not in os.environ and ")
    (oracle.checkout.path / "shop/models.py").write_text(skipping)
    assert oracle.checkout.deploy().has_begun
    assert not oracle.take_contacts()


@pytest.mark.exhaustive
def test_settings_that_fetch_secrets(oracle: Oracle) -> None:
    files = {"shop/settings.py": f"from shop import ways\n{CONNECT}", "shop/apps.py": READY}
    oracle.checkout.add({".env.production": f"PORT={oracle.port}", **files})
    result = oracle.checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    assert "The settings were loaded with the network and .env.production." in result.stdout
    assert UNTRIED in result.stdout
    assert oracle.take_contacts()


@pytest.mark.exhaustive
def test_settings_that_fetch_secrets_through_a_library(oracle: Oracle) -> None:
    """Google's Secret Manager uses gRPC, which connects in C."""
    settings = """
        import ctypes, socket, struct
        if "PORT" in os.environ:
            address = struct.pack("H", socket.AF_INET) + struct.pack("!H4B8x", int(os.environ["PORT"]), 127, 0, 0, 1)
            with socket.socket() as client:
                assert ctypes.CDLL(None).connect(client.fileno(), address, len(address)) == 0
    """
    oracle.checkout.add({".env.production": f"PORT={oracle.port}", "shop/settings.py": settings})
    result = oracle.checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    assert f"The site has failed without a network, and {THROUGH_A_LIBRARY}." in result.stdout
