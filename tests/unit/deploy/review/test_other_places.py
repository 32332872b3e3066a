"""Settings that name directories which are not the project's: those of installed packages, and of the machines."""

from pathlib import Path

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.review import file_checks
from litefs_django.deploy.review.fixes import check_needs
from tests.unit.deploy.checkout import FIRST, Checkout
from tests.unit.deploy.disk import write
from tests.unit.deploy.review.test_settings_findings import Site

PACKAGE = ".venv/lib/python3.14/site-packages/shop"
OWN_CHECK = """
    from pathlib import Path
    from django.conf import settings
    from django.core import checks
    @checks.register
    def check_reports(**options):
        if not settings.DEBUG:
            Path(settings.REPORTS).mkdir(parents=True, exist_ok=True)
            Path(settings.REPORTS, "probe").write_text("")
        return []
"""


def test_settings_of_an_installed_package(tmp_path: Path) -> None:
    names = ["static/a.css", "templates/a.html", "locale/de/LC_MESSAGES/django.mo"]
    write(tmp_path, {".gitignore": ".venv", ".venv/pyvenv.cfg": ""} | {f"{PACKAGE}/{name}": "" for name in names})
    package = tmp_path / PACKAGE
    site = Site(
        tmp_path,
        STATICFILES_DIRS=[package / "static"],
        TEMPLATES=[{"DIRS": [package / "templates"]}],
        LOCALE_PATHS=[package / "locale"],
        ENVIRONMENT=tmp_path / ".venv",
    )
    assert list(file_checks.needed_assets(site.project)) == []
    assert check_needs(site.project, {}) == []


def test_uploads_in_an_installed_package(tmp_path: Path) -> None:
    write(tmp_path, {".venv/pyvenv.cfg": ""})
    site = Site(tmp_path, MEDIA_ROOT=tmp_path / PACKAGE / "media", LITEFS_SHARES_MEDIA_ROOT=True)
    with pytest.raises(DeployError, match="MEDIA_ROOT is "):
        file_checks.check_directories(site.project)


@pytest.mark.slow
def test_directories_that_only_the_machines_have(checkout: Checkout, tmp_path: Path) -> None:
    machine = tmp_path / "only/there"
    settings = f"""
        if "LITEFS_SECRET" in os.environ:
            there = Path("{machine}")
            CACHES = dict(default=dict(BACKEND="django.core.cache.backends.filebased.FileBasedCache"))
            CACHES["default"]["LOCATION"] = there / "cache"
            FILE_UPLOAD_TEMP_DIR = there / "uploads"
            STATICFILES_DIRS = [there / "static"]
            REPORTS = there / "reports"
            LOGGING = dict(version=1, handlers=dict(file={{"class": "logging.FileHandler", "filename": there / "log"}}))
            SILENCED_SYSTEM_CHECKS += ["litefs_django.E112"]  # the owner has made the log's directory on the machines
    """
    checkout.add({"shop/settings.py": settings, "shop/models.py": OWN_CHECK})
    result = checkout.deploy(*FIRST)
    assert result.has_begun, result.refusal
    assert not machine.parent.exists()

    checkout.add({"litefs_settings.py": 'FILE_UPLOAD_TEMP_DIR = "not_in_the_release"'})
    assert "files.E001" in checkout.deploy().refusal
