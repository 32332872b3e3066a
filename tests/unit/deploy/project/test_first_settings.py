"""The settings that the first deploy writes."""

import pytest

from tests.support.machine import ROOT
from tests.support.markdown import code_blocks, section
from tests.unit.deploy.checkout import FIRST, Checkout

# Only this step of the deploy runs, because the later ones would look the manual's domain up in DNS.
_WRITE = """
from pathlib import Path
from unittest.mock import Mock
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.project.first_settings import FirstArguments, draft_settings
from litefs_django.deploy.project.loading import Loader
from litefs_django.deploy.project.settings_file import PRODUCTION, SettingsFile

first = FirstArguments(
    domain={domain!r}, machines={machines!r}, witness=None, backup=None, balancer=False, dns=None, base_settings=None
)
file = SettingsFile(Path.cwd(), PRODUCTION)
draft = draft_settings(file, first, Loader.for_checkout(file.project, file.project.parent), Mock())
file.path.write_text(draft.render(Fix()))
"""


def test_manual_shows_the_generated_settings(checkout: Checkout) -> None:
    page = (ROOT / "docs/howto/deploy.md").read_text()
    domain, *machines = code_blocks(page)[0].text.removeprefix("python manage.py litefs_deploy").split()

    checkout.manage("shell", f"--command={_WRITE.format(domain=domain, machines=machines)}")

    written = (checkout.path / "litefs_settings.py").read_text().replace("shop.settings", "mysite.settings")
    assert code_blocks(section(page, "The generated settings"))[0].text == written


WITH_NEEDS = {
    "shop/settings.py": """
        INSTALLED_APPS += ["huey.contrib.djhuey"]
        HUEY = {"huey_class": "huey.SqliteHuey", "filename": BASE_DIR / "huey.db", "immediate": False}
        EXPORTS = BASE_DIR / "exports"
        LOGGING = {"version": 1, "handlers": {"file": {"class": "logging.FileHandler", "delay": True}}}
        LOGGING["handlers"]["file"]["filename"] = BASE_DIR / "logs/site.log"
        CRONJOBS = [("0 4 * * *", "shop.jobs.report")]
        ADMINS = ["ada@site.test"] if "MAILERS" in globals() else [("Ada", "ada@site.test")]
    """,
    "shop/models.py": """
        from django.core.files.storage import FileSystemStorage
        from django.db import models
        class Invoice(models.Model):
            scan = models.FileField(storage=FileSystemStorage("scans", "/scans/"))
    """,
    "requirements.txt": "huey",
}
_PRINT = """
    deploy = settings.LITEFS_DEPLOY
    print(deploy["SHARED_DIRECTORIES"], deploy["DIRECTORIES"], deploy["PUBLIC_UPLOADS"], len(deploy["SCHEDULE"]))
    print(deploy["WORKERS"][0], settings.HUEY["huey_class"], settings.ONLINE_LITEFS["ALERTS"]["MAIL_ADMINS"])
"""


@pytest.mark.slow
def test_the_first_deploy_writes_what_the_site_needs(checkout: Checkout) -> None:
    checkout.add(WITH_NEEDS)
    result = checkout.deploy(*FIRST, "--noinput")
    assert result.has_begun, result.refusal
    assert '"SHARED_DIRECTORIES": ["exports", "scans"]' in result.stdout
    directories, jobs = checkout.printed_on_machine(_PRINT).splitlines()
    assert directories == "['exports', 'scans'] ['logs'] [] 1"
    assert jobs.startswith("python manage.py run_huey")
    assert jobs.endswith(" litefs_django.huey.DatabaseHuey True")


@pytest.mark.exhaustive
def test_the_owner_sees_the_lines_first(checkout: Checkout) -> None:
    checkout.add(WITH_NEEDS)
    assert "run_huey" in checkout.deploy(*FIRST, "--dry-run").stdout
    assert not (checkout.path / "litefs_settings.py").exists()

    result = checkout.deploy(*FIRST, answers="n\n")
    assert result.refusal.startswith("Canceled.")
    assert "run_huey" in result.stdout.partition("Deploy with these settings?")[0]
    assert not (checkout.path / ".env.production").exists()
    assert checkout.deploy(*FIRST).has_begun  # with the file, which the owner may have changed


BUILT = {".gitignore": "dist/\n*.mo", "shop/static/dist/main.js": "", "shop/locale/de/LC_MESSAGES/django.mo": ""}


@pytest.mark.slow
def test_ignored_translations_are_compiled_instead_of_offered(checkout: Checkout) -> None:
    messages = "shop/locale/de/LC_MESSAGES/django"
    checkout.add({".gitignore": "*.mo", f"{messages}.po": "", f"{messages}.mo": ""})
    result = checkout.deploy(*FIRST, "--noinput")
    assert result.has_begun, result.refusal
    assert '"INCLUDE": []' in (checkout.path / "litefs_settings.py").read_text()


@pytest.mark.slow
def test_the_first_deploy_offers_built_files(checkout: Checkout) -> None:
    checkout.add(BUILT | {"shop/static/site.css": ""})
    result = checkout.deploy(*FIRST, answers="y\ny\n")
    assert result.has_begun, result.refusal
    written = (checkout.path / "litefs_settings.py").read_text()
    assert '"INCLUDE": ["shop/locale/**/*.mo", "shop/static/dist"]' in written


@pytest.mark.exhaustive
def test_built_files_are_not_published_without_an_answer(checkout: Checkout) -> None:
    checkout.add(BUILT | {"shop/settings.py": 'EXPORTS = BASE_DIR / "exports"'})
    assert '"INCLUDE": ["shop/locale' in checkout.deploy(*FIRST, "--dry-run").stdout
    result = checkout.deploy(*FIRST, "--dry-run", "--noinput")
    assert result.errors == {"E111"}
    assert '"SHARED_DIRECTORIES": ["exports"]' in result.stdout
    assert checkout.deploy(*FIRST, "--noinput").errors == {"E111"}
    (checkout.path / "litefs_settings.py").unlink()
    assert checkout.deploy(*FIRST, answers="n\n").errors == {"E111"}


@pytest.mark.exhaustive
def test_a_site_keeps_an_engine_that_extends_ours(checkout: Checkout) -> None:
    backend = "from litefs_django.db.backends.sqlite3.base import DatabaseWrapper"
    settings = 'DATABASES["default"]["ENGINE"] = "shop.backend"\nLITEFS = {"ENABLED": False}'
    checkout.add({"shop/backend/base.py": backend, "shop/settings.py": settings})
    result = checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    printed = checkout.printed_on_machine('print(settings.DATABASES["default"]["ENGINE"], settings.ONLINE_NAMES)')
    assert printed == "shop.backend {'default': 'db.sqlite3'}"


@pytest.mark.exhaustive
def test_a_manifest_that_only_this_computer_has(checkout: Checkout) -> None:
    """Under litefs_local, pages can read it."""
    checkout.add({"shop/settings.py": 'STATIC_ROOT = BASE_DIR / "collected"', ".gitignore": "collected"})
    checkout.add({"collected/.vite/manifest.json": "", "collected/staticfiles.json": ""})
    checkout.add({"collected/manifest.json": "", "shop/static/manifest.json": ""})
    result = checkout.deploy(*FIRST)
    assert result.errors == {"E113"}
    assert "files of yours: .vite/manifest.json." in result.refusal
    checkout.add({"litefs_settings.py": 'LITEFS_DEPLOY["BUILD"] += ["python manage.py rebuild"]'})
    assert checkout.deploy(*FIRST).has_begun


@pytest.mark.exhaustive
def test_a_site_with_one_directory_for_all_its_data(checkout: Checkout) -> None:
    settings = """
        DATA_DIR = BASE_DIR / "data"
        MEDIA_ROOT, MEDIA_URL = DATA_DIR / "media", "/media/"
        INDEX_DIR = DATA_DIR / "index"
        DATABASES["default"]["NAME"] = DATA_DIR / "db.sqlite3"
        LOGGING = {"version": 1, "handlers": {"file": {"class": "logging.FileHandler", "filename": "debug.log"}}}
    """
    checkout.add({"shop/settings.py": settings, ".gitignore": "data\n*.log", "data/media/a.txt": ""})
    result = checkout.deploy(*FIRST, "--noinput", "--no-copy-data")
    assert result.has_begun, result.refusal
    assert '"SHARED_DIRECTORIES": ["data/index"]' in result.stdout
    assert '"logs/debug.log"' in result.stdout
