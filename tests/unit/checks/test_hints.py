"""Applies each hint of a system check that prints code."""

import ast
import re
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from django.urls import path
from pytest_django import Settings

import litefs_django.files.views
from litefs_django.checks import other_packages
from litefs_django.checks.caches_sessions_uploads import upload_warnings
from litefs_django.checks.configuration import check_settings
from litefs_django.conf import site_conf
from litefs_django.files.checks import check_url
from tests.unit.configuring import TWO_NODES, ids

DISK = "django.core.files.storage.FileSystemStorage"


def test_the_hints_for_packages(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(other_packages, "apps", SimpleNamespace(is_installed=lambda name: True))
    settings.DRF_API_LOGGER_DATABASE = True
    settings.LITEFS = dict(TWO_NODES)
    assert ids(list(other_packages.package_warnings())) == ["W017"]
    settings.LITEFS = {**TWO_NODES, "READS": ["*"]}
    warnings = list(other_packages.package_warnings())
    assert ids(warnings) == ["W017", "W018", "W019"]
    pasted: dict[str, Any] = {"LITEFS": dict(settings.LITEFS)}
    for warning in warnings:
        (line,) = re.findall(r'[A-Z_]+\S* = (?:False|"[\w.]+"|\[.*\])', str(warning.hint))
        exec(line, {}, pasted)
    for name, value in pasted.items():
        setattr(settings, name, value)
    assert list(other_packages.package_warnings()) == []
    assert pasted["LITEFS"].items() >= TWO_NODES.items()


def test_the_hint_for_uploads_on_an_own_litefs(settings: Settings, tmp_path: Path) -> None:
    settings.MEDIA_ROOT = tmp_path
    settings.STORAGES = {"default": {"BACKEND": DISK}}
    # Shared directories need litefs_run.
    settings.LITEFS = {"PRIMARY_URL": "http://{name}:8000", "SECRET": "s" * 50, "SHARED_DIRECTORIES": {"a": tmp_path}}
    (warning,) = upload_warnings()
    assert "use DatabaseStorage" in str(warning.hint)
    settings.STORAGES = {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}}
    assert list(upload_warnings()) == []


def test_the_hints_for_uploads_keep_the_shared_directories(settings: Settings, tmp_path: Path) -> None:
    shared = {"media": str(tmp_path / "old")}
    settings.LITEFS = TWO_NODES | {"SHARED_DIRECTORIES": shared, "SECRET": "s" * 50}
    settings.STORAGES = {name: {"BACKEND": DISK, "OPTIONS": {"location": tmp_path / name}} for name in ("default", "a")}
    settings.BASE_DIR = tmp_path
    settings.MEDIA_ROOT = tmp_path / "default"
    for warning in list(upload_warnings()):
        assert str(tmp_path) not in str(warning.hint)  # the nodes have the project elsewhere
        names = {"BASE_DIR": settings.BASE_DIR, "MEDIA_ROOT": settings.MEDIA_ROOT}
        shared |= eval(re.findall(r"\{.*\}", str(warning.hint))[0], names)
    assert list(upload_warnings()) == []
    assert {Path(each).name for each in shared.values()} == {"old", "default", "a"}


def test_the_hint_for_the_url_of_files(settings: Settings) -> None:
    settings.STORAGES = {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}}
    settings.ROOT_URLCONF = urls_with()
    (warning,) = check_url(None)
    code = str(warning.hint).partition("urlpatterns: ")[2]
    settings.ROOT_URLCONF = urls_with(eval(code, {"path": path, "litefs_django": litefs_django}))
    assert check_url(None) == []


def urls_with(*patterns: object) -> ModuleType:
    module = ModuleType("urls")
    vars(module)["urlpatterns"] = list(patterns)
    return module


def test_the_hint_for_missing_settings(settings: Settings) -> None:
    del settings.LITEFS
    site_conf.read.cache_clear()
    (error,) = check_settings(None)
    line = re.findall(r"LITEFS = \{.*?\}", str(error.hint))[-1]
    settings.LITEFS = ast.literal_eval(line.removeprefix("LITEFS = "))
    assert check_settings(None) == []
