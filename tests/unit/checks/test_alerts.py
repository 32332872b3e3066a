"""Settings of alerts that would tell nobody, and the secrecy of their URLs."""

import logging
import sys

import django
import pytest
from django.test import override_settings
from django.views.debug import ExceptionReporter

from litefs_django.alerts.channels import default_site_name
from litefs_django.checks.alerts import check_alert_channels, check_alert_mail, check_alert_urls
from litefs_django.checks.configuration import check_settings
from litefs_django.conf import site_conf
from litefs_django.conf.changed_settings import as_text
from tests.unit.configuring import Configure, ids

TOKEN = "s3cr3t"
URL, HEARTBEAT = f"json://127.0.0.1/{TOKEN}", f"https://127.0.0.1/{TOKEN}?a=b"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("alerts", "expected"),
    [
        ({"URLS": [URL]}, []),
        ({"HEARTBEAT_URL": HEARTBEAT}, []),
        ({}, ["W050"]),
        ({"URLS": [URL, f"typo://{TOKEN}"]}, ["W052"]),
        (URL, ["E003"]),
        ({"URLS": URL}, ["E003"]),
        ({"URLS": [TOKEN]}, ["E004"]),
        ({"HEARTBEAT_URL": URL}, ["E004"]),
        ({"HEARTBEAT_URL": f"https://me:{TOKEN}@127.0.0.1"}, ["E004"]),
        ({"SITE": "shop\nBcc: x"}, ["E004"]),
    ],
)
def test_mistakes(configure: Configure, caplog: pytest.LogCaptureFixture, alerts: object, expected: list[str]) -> None:
    caplog.set_level(logging.DEBUG)
    configure({"ALERTS": alerts})
    messages = [*check_settings(None), *check_alert_channels(None), *check_alert_urls(None)]
    assert ids(messages) == expected
    assert TOKEN not in f"{messages} {caplog.text}"


def test_only_urls_need_the_extra(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "apprise", None)
    configure({"ALERTS": {"MAIL_ADMINS": True, "HEARTBEAT_URL": HEARTBEAT}})
    assert check_settings(None) == []
    configure({"ALERTS": {"URLS": [URL]}})
    assert [message.hint for message in check_settings(None)] == ['Run: pip install "apprise>=2.4"']


@pytest.mark.parametrize(
    ("admins", "backend", "expected"),
    [
        (["a@shop.example"], "django.core.mail.backends.smtp.EmailBackend", []),
        ([], "django.core.mail.backends.smtp.EmailBackend", ["W051"]),
        (["a@shop.example"], "django.core.mail.backends.console.EmailBackend", ["W051"]),
        (["a@shop.example"], "post_office.EmailBackend", ["W051"]),
    ],
)
def test_mail(configure: Configure, admins: list[str], backend: str, expected: list[str]) -> None:
    configure({"ALERTS": {"MAIL_ADMINS": True}})
    mail = {"MAILERS": {"default": {"BACKEND": backend}}} if django.VERSION >= (6, 1) else {"EMAIL_BACKEND": backend}
    with override_settings(ADMINS=admins, SERVER_EMAIL="Shop <site@shop.example>", **mail):
        assert ids(check_alert_mail(None)) == expected
    for sender in ("root@localhost", "Shop <a@Web1.Local>", "a@example.com", "shop.example", "", None):
        with override_settings(ADMINS=admins, SERVER_EMAIL=sender, **mail):
            assert ids(check_alert_mail(None)) == ["W051"], sender


@pytest.mark.parametrize("gap", [",", ";", " ", ", "])
def test_several_urls_in_one_string(configure: Configure, gap: str) -> None:
    urls = (
        "mailto://a.test?to=a@a.test,b@a.test",
        "json://a?+Key=k",
        "https://a.test/b",
        "ntfy://a?actions=view,Go,app://a",
        "https://b.test",
        URL,
    )
    for written in ([gap.join(urls)], gap.join(urls).split()):
        configure({"ALERTS": {"URLS": written}})
        alerts = site_conf.read().alerts
        assert alerts is not None
        assert alerts.urls == urls


def test_error_reports_hide_the_urls(configure: Configure) -> None:
    configure({"ALERTS": {"URLS": (URL,), "HEARTBEAT_URL": HEARTBEAT}})
    before = as_text(site_conf.read())
    site_conf.hide_alert_urls()
    site_conf.read.cache_clear()
    assert as_text(site_conf.read()) == before
    reporter = ExceptionReporter(None, ValueError, ValueError(), None)
    for text in (reporter.get_traceback_html(), reporter.get_traceback_text(), f"{before} {site_conf.read()}"):
        assert "HEARTBEAT_URL" in text
        assert TOKEN not in text


def test_default_site_name() -> None:
    with override_settings(ALLOWED_HOSTS=["*", "localhost", "10.0.0.1", ".shop.example"]):
        assert default_site_name() == "shop.example"
