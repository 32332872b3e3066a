"""What a first deploy prints, and what it leaves out."""

import sqlite3
from contextlib import closing

import pytest

from tests.unit.deploy.checkout import FIRST, VERBOSE, Checkout

SETTINGS = "shop/settings.py"
FILE = "litefs_settings.py"


def test_the_first_dry_run_of_a_new_project(checkout: Checkout) -> None:
    result = checkout.deploy(*FIRST, "--dry-run")
    assert len(result.stdout.splitlines()) <= 25
    assert result.warnings == {"W108", "W114"}  # no backup, and no alerts
    assert result.stdout.count("Warning: ") == 2
    assert "There is no .env.production yet." in result.stdout
    assert "  Data: this computer has none to copy.\n" in result.stdout
    assert [line for line in result.stdout.splitlines() if FILE in line] == [
        f"  Settings: the deploy writes the generated settings to {FILE}."
    ]


@pytest.mark.slow
def test_the_first_dry_run_names_the_data(checkout: Checkout) -> None:
    path = checkout.path / "db.sqlite3"
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE orders (id)")
    assert f"  Data: the deploy copies {path} only if you agree" in checkout.deploy(*FIRST, "--dry-run").stdout


@pytest.mark.slow
def test_an_error_stands_after_the_warnings(checkout: Checkout) -> None:
    checkout.add({SETTINGS: 'SIMPLE_JWT = {"SIGNING_KEY": SECRET_KEY}'})
    result = checkout.deploy(*FIRST, "--dry-run")
    assert result.warnings == {"W108", "W114"}
    assert "\nA dry run writes no file." in result.stdout
    assert result.refusal.endswith('add to the generated settings:\n\t    SIMPLE_JWT["SIGNING_KEY"] = SECRET_KEY\n')
    assert FILE not in result.refusal
    assert not (checkout.path / FILE).exists()

    result = checkout.deploy(*FIRST, VERBOSE)
    assert result.warnings == {"W108", "W114"}
    assert f"add to {FILE}:" in result.refusal
    assert (checkout.path / FILE).exists()


@pytest.mark.exhaustive
def test_a_refusal_writes_the_settings_only_if_it_names_them(checkout: Checkout) -> None:
    checkout.add({"../machine/facts": "listeners=80:nginx"})
    result = checkout.deploy(*FIRST, VERBOSE)
    assert "nginx listens" in result.refusal
    assert FILE not in result.stdout + result.refusal
    assert not (checkout.path / FILE).exists()

    checkout.add({SETTINGS: 'CSRF_TRUSTED_ORIGINS = [] if "NODE" not in os.environ else ["site.test"]'})
    assert f"The check ran with {FILE}" in checkout.deploy(*FIRST).refusal
    assert (checkout.path / FILE).exists()


@pytest.mark.exhaustive
def test_a_warning_names_its_cause(checkout: Checkout) -> None:
    checkout.add({"shop/jobs.py": "from django.core.cache import cache\nfrom django.core.mail import send_mail"})
    checkout.add({"shop/urls.py": "import shop.jobs\nurlpatterns = []"})
    printed = checkout.deploy(*FIRST, "--dry-run").stdout
    assert "shop.jobs uses this cache." in printed
    assert "The site sends mail because of shop.jobs." in printed
