"""The settings in docs/howto/by_hand.md, added to a site whose own settings contain tuples."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.machine import ROOT, SECRET
from tests.support.markdown import code_after

PAGE = ROOT / "docs" / "howto" / "by_hand.md"
SITE = """
import os

DEBUG = os.environ.get("SITE_DEBUG") == "on"
SECRET_KEY = os.environ["SITE_KEY"]
INSTALLED_APPS = ("django.contrib.contenttypes", "django.contrib.auth")
MIDDLEWARE = ("django.middleware.common.CommonMiddleware",)
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SITE_DATABASE"]}}
"""
SHOW = """
import django
django.setup()
from django.conf import settings
from django.core.management import call_command
call_command("check", tags=["litefs"])
print(settings.LITEFS["ENABLED"], settings.DATABASES["default"]["ENGINE"], settings.SECRET_KEY)
print(*settings.INSTALLED_APPS, *settings.MIDDLEWARE)
"""


def run(directory: Path, settings: str) -> list[str]:
    """Run the system checks with this settings module. Return the lines that show some of its settings."""
    environment = {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": settings,
        "PYTHONPATH": f"{directory}:{ROOT}",
        "NODE": "web1",
        "LITEFS_SECRET": SECRET,
        "SITE_KEY": "site-key",
        "SITE_DATABASE": str(directory / "old.sqlite3"),
    }
    result = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", SHOW], cwd=directory, env=environment, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()[-2:]


EXPECTED = [
    "True litefs_django.db.backends.sqlite3 site-key",
    "django.contrib.contenttypes django.contrib.auth litefs_django "
    "litefs_django.middleware.LiteFSMiddleware django.middleware.common.CommonMiddleware",
]


def page_settings() -> str:
    match = re.search(r"^LITEFS = \{\n.*?^\}$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    assert match is not None
    return match[0]


def test_own_module(tmp_path: Path) -> None:
    """The site's settings are not changed, and still read its environment variables."""
    module = code_after(PAGE.read_text(), "`/etc/mysite/litefs_settings.py`:")
    litefs = page_settings().partition("LITEFS = ")[2]
    text = module.replace("mysite.settings", "site_settings")
    assert "{...}  # as above" in text
    (tmp_path / "site_settings.py").write_text(SITE)
    (tmp_path / "litefs_settings.py").write_text(text.replace("{...}  # as above", litefs))
    assert run(tmp_path, "litefs_settings") == EXPECTED
