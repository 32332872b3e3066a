"""The summary that the owner confirms before the first deploy."""

from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.deploy.commands import first_summary
from litefs_django.deploy.common.fix import Fix
from tests.unit.deploy.checkout import FIRST, Checkout

DECLARED = {
    "Procfile": "web: gunicorn shop.wsgi\nmailer: python manage.py deliver",
    "Dockerfile": "FROM python\nRUN API_KEY=hunter2 python manage.py bundle",
    "shop/settings.py": 'LINKS = os.getenv("LINKS", "http://shop.localhost")',
    "shop/locale/fr/LC_MESSAGES/django.po": "",
}


@pytest.mark.slow
def test_only_the_first_deploy_shows_what_the_project_declares(checkout: Checkout) -> None:
    checkout.add(DECLARED)
    result = checkout.deploy(*FIRST, "--noinput")
    assert result.has_begun, result.refusal
    shown = [
        '"BUILD": ["python manage.py compilemessages", "python manage.py collectstatic --noinput"]',
        '"WORKERS": []',
        '"PACKAGES": ["gettext"]',
        "Procfile | mailer: python manage.py deliver",
        "Dockerfile | API_KEY=... python manage.py bundle",
        'LINKS: "http://shop.localhost"',
    ]
    assert [line for line in shown if f"\n    {line}\n" not in result.stdout] == []
    written = (checkout.path / "litefs_settings.py").read_text()
    assert "deliver" not in written
    assert "bundle" not in written

    checkout.pretend_deployed()
    later = checkout.deploy().stdout
    assert [line for line in shown if line in later] == []


@pytest.mark.parametrize(
    ("is_terminal", "fix", "asks"), [(True, Fix(), True), (False, Fix(workers=["a"]), True), (False, Fix(), False)]
)
def test_the_question(monkeypatch: pytest.MonkeyPatch, is_terminal: bool, fix: Fix, asks: bool) -> None:
    monkeypatch.setattr("sys.stdin", Mock(isatty=lambda: is_terminal))
    deployment: Any = Mock(fix=fix)
    first_summary.confirm(deployment)
    assert deployment.console.confirm.call_count == asks
