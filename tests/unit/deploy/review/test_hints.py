"""Applies each hint of a deploy that prints code, and compares the site before and after."""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import Mock

import pytest
from django.db.models import FileField
from pytest_django import Settings

from litefs_django.deploy.common.configuration import parse_deploy_settings
from litefs_django.deploy.review import app_checks
from tests.unit.deploy.checkout import FIRST, VERBOSE, Checkout, Result

SETTINGS = "shop/settings.py"
MACHINES = "litefs_settings.py"
GENERATED = """
    import os
    from litefs_django.deploy.node_settings import configure_machine
    from shop.settings import *
    LITEFS_DEPLOY = {"DOMAINS": ["site.test"], "MACHINES": {"web1": "root@127.0.0.1"}, "BALANCER": True, "INCLUDE": []}
    configure_machine(globals(), databases={"default": "db.sqlite3"}, uploads="directory")
"""
DEPLOY = {"DOMAINS": ["site.test"], "MACHINES": {"web1": "root@127.0.0.1"}}
MEDIA = 'MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "/media/"'
MODELS = """
    from django.core.files.storage import FileSystemStorage
    from django.db import models
    class Invoice(models.Model):
        pdf = models.FileField(upload_to="invoices")
"""
WAGTAIL = {"wagtail/__init__.py": "", "wagtail/documents/__init__.py": ""}
VARIABLES = {"EMAIL_PASSWORD": "a", "SHOP_KEY": "k" * 50}
DESCRIBE = """
    import json, re
    from django.contrib.staticfiles import finders
    from django.test import Client
    values = {name: getattr(settings, name) for name in dir(settings) if name.isupper()}
    values["SHARED"] = sorted(settings.ONLINE_LITEFS.pop("SHARED_DIRECTORIES", ()))
    for name in ("LITEFS_DEPLOY", "ONLINE_LITEFS"):
        values |= values.pop(name)
    names = {name for finder in finders.get_finders() for name, _ in finder.list([])}
    client = Client(headers={"host": "site.test"})
    print(json.dumps({
        "settings": {name: re.sub(" at 0x[0-9a-f]+", "", repr(value)) for name, value in values.items()},
        "static": {name: finders.find(name) for name in names},
        "pages": [client.get(url, secure=True).status_code for url in ("/admin/", "/admin/login/", "/missing/")],
    }))
"""


@dataclass(frozen=True, kw_only=True)
class Case:
    """`hints` has "FUNCTION ID" for each hint. They may change only the settings, or keys of LITEFS*, in `changes`.

    `values` has a part of a setting's new value.
    """

    files: Mapping[str, str]
    codes: set[str]  # the ids of the hints with code; "" for one without an id
    changes: str
    values: Mapping[str, str] = field(default_factory=dict)
    prepare: Callable[[Checkout], None] = lambda checkout: checkout.add({MACHINES: GENERATED})


CASES = {
    "files": Case(
        files={
            SETTINGS: """
                MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "/static/media/"
                STATIC_ROOT = COMPRESS_ROOT = BASE_DIR / "assets"
                EXPORTS = BASE_DIR / "exports"
                JOBS = {"url": f"sqlite:///{BASE_DIR}/jobs.db"}
                HUEY = {"huey_class": "huey.SqliteHuey", "filename": BASE_DIR / "huey.db", "immediate": False}
                DATABASES["log"] = {**DATABASES["default"], "NAME": BASE_DIR / "log.sqlite3"}
                if (BASE_DIR / "shop/closed.py").exists():
                    from .closed import *
            """,
            "shop/models.py": f'{MODELS}        scan = models.FileField(storage=FileSystemStorage("scans", "/scans/"))',
            "shop/closed.py": "IS_OPEN = False",
            "shop/static/built.css": "",
            "assets/site.css": "",
            ".gitignore": "closed.py\nbuilt.css",
        },
        codes={"E101", "E111", "E112", "E113", "E114", "E117", "E121"},
        changes="COMPRESS_ROOT DATABASES DIRECTORIES HUEY INCLUDE JOBS MEDIA_URL ONLINE_NAMES SHARED "
        "SHARED_DIRECTORIES STATICFILES_DIRS",
        values={"JOBS": "sqlite:///data/jobs.db", "SHARED": "['MEDIA_ROOT', 'exports', 'scans']"},
    ),
    "services": Case(
        files={
            SETTINGS: f"""
                {MEDIA}
                INSTALLED_APPS += ["wagtail.documents", "rest_framework"]
                SECRET_KEY = os.environ["SHOP_KEY"]
                CELERY_BROKER_URL = "redis://localhost:6379/0"
                LOGGING = {{"version": 1, "handlers": {{"file": {{"class": "logging.FileHandler", "delay": True}}}}}}
                LOGGING["handlers"]["file"] |= {{"filename": "/var/log/shop/site.log", "level": "ERROR"}}
                PAYMENTS = "sandbox" if DEBUG else "live"
                if "MAILERS" not in globals():
                    EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
            """,
            "shop/production.py": 'from .settings import *\nREGION = "west"',
            "celery/__init__.py": "class Celery:\n    conf = type('Conf', (), {'beat_schedule': {}})",
            "shop/celery.py": "import celery\napp = celery.Celery()",
            "shop/urls.py": "from django.core.mail import send_mail",
            MACHINES: 'LITEFS_DEPLOY["PUBLIC_UPLOADS"] = True\nDEBUG = True',
            **WAGTAIL,
        },
        codes={"E112", "E115", "E116", "E117", "E119", "W107", "W111", "W112"},
        changes="DEBUG DEFAULT_FROM_EMAIL MAILERS EMAIL_BACKEND EMAIL_HOST EMAIL_HOST_PASSWORD EMAIL_HOST_USER "
        "EMAIL_PORT EMAIL_USE_TLS LOGGING PACKAGES PAYMENTS PUBLIC_UPLOADS REGION SECRET_KEY SECRET_KEY_FALLBACKS "
        "SERVER_EMAIL WORKERS DIRECTORIES",
        values={"PAYMENTS": "live", "SECRET_KEY_FALLBACKS": "generated"},
    ),
    "uploads outside of the project": Case(
        files={
            SETTINGS: 'MEDIA_ROOT, MEDIA_URL = "/srv/media", "/media/"\nINSTALLED_APPS += ["wagtail.documents"]',
            MACHINES: 'WAGTAILDOCS_SERVE_METHOD = "redirect"',
            **WAGTAIL,
        },
        codes={"", "E121", "E124"},
        changes="MEDIA_ROOT WAGTAILDOCS_SERVE_METHOD",
    ),
}


def hints_of(result: Result) -> list[tuple[str, str, list[str]]]:
    """Return the id, the text and the code of each warning and each error."""
    found = []
    for text in re.findall(r"^\S.*(?:\n\t.*)*", result.stdout + result.refusal, re.MULTILINE):
        code = re.match(r"(?:Warning: )?\(litefs_django\.(\w+)\)", text)
        lines = re.findall(r"^\t    (.*)", text, re.MULTILINE)
        if code or lines:
            found.append((code[1] if code else "", text, lines))
    return found


def apply(checkout: Checkout, hint: str, lines: list[str]) -> None:
    """Do what the words of the hint say."""
    code = "\n".join(lines)
    if "Replace the import" in hint:
        replace(checkout, MACHINES, "from shop.settings import *", code)
    elif "replace the line that sets it" in hint:
        replace(checkout, SETTINGS, "DEBUG = True", code)
    elif lines:
        assert MACHINES in hint
        checkout.add({MACHINES: code})


def replace(checkout: Checkout, name: str, old: str, new: str) -> None:
    path = checkout.path / name
    path.write_text(path.read_text().replace(old, new, 1))


def describe(checkout: Checkout) -> Any:
    return json.loads(checkout.printed_on_machine(DESCRIBE, **VARIABLES))


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_hints_end_their_problems_and_change_nothing_else(checkout: Checkout, case: Case) -> None:
    case.prepare(checkout)
    checkout.add(dict(case.files))
    checkout.add({".env.production": "\n".join(f"{name}={value}" for name, value in VARIABLES.items())})
    before = describe(checkout)
    hints = hints_of(checkout.deploy(*FIRST, "--dry-run", VERBOSE, **VARIABLES))
    assert {code for code, _, lines in hints if lines} == case.codes
    for _, text, lines in hints:
        apply(checkout, text, lines)
    checkout.add({".env.production": "LITEFS_HEARTBEAT_URL=https://monitor.test/"})  # as the words of W114 ask

    result = checkout.deploy("--dry-run", **VARIABLES)
    assert result.refusal == ""
    assert result.warnings.isdisjoint(case.codes), result.stdout
    after = describe(checkout)
    assert after["pages"] == before["pages"] == [302, 200, 404]
    assert after["static"].items() >= before["static"].items()
    changed = {name for name, _ in before["settings"].items() ^ after["settings"].items()}
    assert changed <= set(case.changes.split())
    for name, part in case.values.items():
        assert part in after["settings"][name]


@pytest.mark.exhaustive
def test_old_output_of_collectstatic_is_ignored(checkout: Checkout) -> None:
    """In STATICFILES_DIRS, it would give the admin the files of an old Django."""
    checkout.add({SETTINGS: 'STATIC_ROOT = BASE_DIR / "collected"', "collected/site.css": ""})
    checkout.add({"collected/admin/css/base.css": "/* old */"})
    assert checkout.deploy(*FIRST, "--dry-run").refusal == ""


@pytest.mark.slow
def test_the_line_that_silences_a_check(checkout: Checkout) -> None:
    checkout.add({MACHINES: f"{GENERATED}    DEBUG = True"})
    (line,) = re.findall("SILENCED_SYSTEM_CHECKS = .*", checkout.deploy(*FIRST, "--dry-run").refusal)
    assert "E126" in line  # the site has silenced that before
    checkout.add({MACHINES: line})
    assert checkout.deploy("--dry-run").refusal == ""


@pytest.mark.parametrize("static_url", ["/static/", "/media/"])
def test_the_new_media_url_is_not_below_static_url(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, static_url: str
) -> None:
    def lines() -> list[str]:
        findings = app_checks.check_uploads(Mock(deploy=parse_deploy_settings(DEPLOY), file=MACHINES))
        return [line for finding in findings if finding.code == "E121" for line in finding.lines]

    monkeypatch.setattr(app_checks, "file_fields", lambda: [FileField()])
    settings.SITE_URLCONF = settings.ROOT_URLCONF
    settings.STATIC_URL = static_url
    settings.MEDIA_URL = f"{static_url}files/"
    (line,) = lines()
    settings.MEDIA_URL = json.loads(line.removeprefix("MEDIA_URL = "))
    assert lines() == []
