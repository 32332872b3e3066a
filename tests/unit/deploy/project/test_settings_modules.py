"""The settings that a module for development extends."""

from pathlib import Path

import pytest

from litefs_django.deploy.project.settings_modules import extended_by

WHOLE = "INSTALLED_APPS = []\nif True:\n    DATABASES = {}"


@pytest.mark.parametrize(
    ("development", "base", "found"),
    [
        ("from .base import *  # noqa", WHOLE, "conf.base"),
        ("from conf.base import *", WHOLE, "conf.base"),
        ("from .base import *\nDATABASES = {}", "INSTALLED_APPS = []", ""),
        ("from .base import *\nfrom .mail import *", WHOLE, ""),
        ("from elsewhere import *", WHOLE, ""),
        (WHOLE, WHOLE, ""),
    ],
)
def test_extended_by(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, development: str, base: str, found: str) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf/dev.py").write_text(development)
    (tmp_path / "conf/base.py").write_text(base)
    monkeypatch.syspath_prepend(tmp_path)
    assert extended_by("conf.dev") == found
