"""Checks for alerts that would not arrive. They need --deploy, because Apprise is slow to import."""

from collections.abc import Iterator

from django.core.checks import CheckMessage, Warning

from litefs_django.alerts.channels import load_service, mail_doubt, mail_problem, without_logging
from litefs_django.checks.base import check, valid_settings
from litefs_django.conf.settings import AlertsConfig

_TEST = "Then run: manage.py litefs_alerts --test"


def _alerts() -> AlertsConfig | None:
    configured = valid_settings()
    return configured.alerts if configured else None


@check("settings", _alerts, deploy=True)
def check_alert_channels(alerts: AlertsConfig) -> Iterator[CheckMessage]:
    """Warn if ALERTS names no recipient (W050)."""
    if not alerts.channels and not alerts.heartbeat_url:
        yield Warning(
            'LITEFS["ALERTS"]: no recipient is set, so nobody gets alerts.',
            hint=f'Set "MAIL_ADMINS": True, "URLS" or "HEARTBEAT_URL". {_TEST}',
            id="litefs_django.W050",
        )


@check("settings", _alerts, deploy=True)
def check_alert_mail(alerts: AlertsConfig) -> Iterator[CheckMessage]:
    """Warn if mail to ADMINS would not arrive (W051)."""
    if not alerts.mail_admins:
        return
    if problem := mail_problem() or mail_doubt():
        yield Warning(
            f'LITEFS["ALERTS"]["MAIL_ADMINS"]: {problem}.',
            hint=f'Set ADMINS, SERVER_EMAIL and a mail server, or use "URLS". {_TEST}',
            id="litefs_django.W051",
        )


@check("settings", _alerts, deploy=True)
def check_alert_urls(alerts: AlertsConfig) -> Iterator[CheckMessage]:
    """Warn about URLs that Apprise cannot parse (W052)."""
    for index, url in enumerate(alerts.urls):
        with without_logging():
            service = load_service(url)
        if service is None:
            yield Warning(
                f'LITEFS["ALERTS"]["URLS"][{index}]: Apprise cannot use this URL.',
                hint=f"Correct it: `apprise --details` lists the formats. {_TEST}",
                id="litefs_django.W052",
            )
