"""The variables that the settings read, and the machines lack."""

import re
from pathlib import Path
from textwrap import dedent
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.project.loading import PLACEHOLDER, LoadedSettings, Loader
from litefs_django.deploy.project.unset_variables import describe_unset
from litefs_django.deploy.review.settings_checks import check_hosts
from tests.unit.deploy.checkout import FIRST, Checkout

# Stands for a package like django-environ, which also reads variables for itself.
LIBRARY = """
    import os
    os.getenv("AT_IMPORT", "a")
    UNDEFINED = object()
    def read(name, default=UNDEFINED):
        try:
            return os.environ[name]
        except KeyError:
            return default
    def connect():
        os.getenv("OF_THE_LIBRARY", "a")
"""
SETTINGS = """
    import os, sys
    sys.path.append("site-packages")
    import library
    def own(name, default=None):
        return os.environ.get(name) or default
    library.connect()
    os.environ.setdefault("GIVEN", "a")
    A = os.getenv("PLAIN", "a"), os.environ.get("BARE"), "TESTED" in os.environ, os.getenv("GIVEN", "b")
    B = own("OWN", 3), library.read("LISTED", ["a"]), library.read("MARKED")
    class Production:
        C = os.getenv("IN_CLASS", False)
"""


def loaded(values: dict[str, Any] | None = None, **defaults: object) -> LoadedSettings:
    fields: Any = dict.fromkeys(["variables", "unset", "files", "with_debug"], ())
    return LoadedSettings(values=values or {}, base={}, error="", stand_ins={}, defaults=defaults, **fields)


@pytest.mark.slow
def test_the_defaults_of_the_sites_own_calls(checkout: Checkout, tmp_path: Path) -> None:
    checkout.add({"site-packages/library.py": LIBRARY})
    loader = Loader.for_checkout(checkout.path, tmp_path / "temporary")
    expected = {"PLAIN": "a", "OWN": 3, "LISTED": ["a"], "IN_CLASS": False}
    assert loader.load_once(dedent(SETTINGS)).defaults == expected | dict.fromkeys(["BARE", "TESTED", "MARKED"])

    with pytest.raises(DeployError, match=r"not set: KIND\. If the site needs one, set it in \.env\.$"):
        loader.load_valid_settings("import os\nA = {}[os.getenv('KIND')]", ".env")


def test_no_secret_is_shown() -> None:
    settings = loaded(
        {"SECRET_KEY": "in-the-code"},
        API_TOKEN="hunter2",
        JWT="in-the-code",
        PIN_SECRET=1234,
        BROKER="amqp://ada:hunter2@localhost",
        DERIVED=["a-sw0rdfish"],
        OPTIONS={"password": "hunter2"},
        MAIL_PASSWORD="",
        PAGES=20,
        REGION=None,
    )
    (text,) = describe_unset(settings, {"OTHER": "sw0rdfish", "ON": "20"}, ".env")
    assert text.split("\n    ")[1:] == [
        "API_TOKEN: (not shown)",
        'BROKER: "amqp://...@localhost"',
        "DERIVED: (not shown)",
        "JWT: (not shown)",
        'MAIL_PASSWORD: ""',
        "OPTIONS: (not shown)",
        "PAGES: 20",
        "PIN_SECRET: (not shown)",
        "Without a known default: REGION",
    ]


def test_a_url_of_localhost_that_no_variable_explains() -> None:
    values = {"LINKS": {"home": "http://127.0.0.1:8000/"}, "ORIGINS": ["http://localhost"], "A": "https://site.test"}
    (text,) = describe_unset(loaded(values), {}, ".env")
    assert text.split("\n    ")[1:] == ['LINKS["home"]: "http://127.0.0.1:8000/"']


def test_the_likely_cause_comes_first() -> None:
    settings = loaded(**{f"OPTION{number}": "a" for number in range(20)}, BARE=None, MY_STORAGE="a")
    line = settings.suspect_variables("A storage cannot be created.", ".env")
    assert "not set: MY_STORAGE, BARE, OPTION0, " in line
    assert " and 14 more." in line


@pytest.mark.parametrize("hosts", [[None], ["None", "www.None"], [f"{PLACEHOLDER}.invalid"], "site.test"])
def test_a_missing_variable_is_no_host(hosts: object) -> None:
    release = Mock()
    release.shipped.base = {"ALLOWED_HOSTS": hosts}
    release.project.deploy.domains = ["site.test"]
    assert list(check_hosts(release)) == []


@pytest.mark.slow
def test_a_storage_that_needs_a_variable(checkout: Checkout) -> None:
    models = """
        from django.conf import settings
        from django.core.files.storage import FileSystemStorage
        from django.db import models
        from django.utils.functional import SimpleLazyObject
        class Invoice(models.Model):
            scan = models.FileField(storage=FileSystemStorage())
        Invoice.scan.field.storage = SimpleLazyObject(lambda: {"file": FileSystemStorage}[settings.SCANS]())
    """
    checkout.add({"shop/settings.py": 'SCANS = os.getenv("SCAN_STORAGE")', "shop/models.py": models})
    refusal = checkout.deploy(*FIRST, "--dry-run").refusal
    assert "A storage for the site's files cannot be created" in refusal
    assert re.search(r"not set: SCAN_STORAGE\. .* \.env\.production\.\n\Z", refusal)
