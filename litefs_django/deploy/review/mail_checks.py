"""Findings about mail and alerts that would not arrive. The checks run in the copy of the release."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

from django.conf import settings

from litefs_django.alerts.channels import BLOCKED_PORTS, is_rejected_sender
from litefs_django.checks.uses import mail_sender
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.review.findings import Finding
from litefs_django.deploy.review.registry import LoadedSite, site_checks

_SMTP = "django.core.mail.backends.smtp.EmailBackend"
_SENDERS = ("DEFAULT_FROM_EMAIL", "SERVER_EMAIL")


@site_checks.register
def check_mail(site: LoadedSite) -> Iterator[Finding]:
    """Warn about mail that would not arrive, but only if the site sends mail."""
    for finding in _check_delivery(site.deploy, site.file, _SENDERS):
        if sender := mail_sender():
            yield replace(finding, message=f"{finding.message} The site sends mail because of {sender}.")


def _check_delivery(deploy: DeploySettings, file: str, senders: Sequence[str]) -> Iterator[Finding]:
    """Yield the first reason why mail would not arrive. `senders` are the settings with the sender's address."""
    password = 'os.environ["EMAIL_PASSWORD"]'
    if settings.is_overridden("MAILERS"):  # type: ignore[misc]  # since Django 6.1
        mailer = settings.MAILERS.get("default", {})  # type: ignore[misc]
        backend = mailer.get("BACKEND", _SMTP)
        host = mailer.get("OPTIONS", {}).get("host")
        options = f'"host": "smtp.example.com", "port": 587, "use_tls": True, "username": "...", "password": {password}'
        lines = [f'MAILERS["default"] = {{"BACKEND": "{_SMTP}", "OPTIONS": {{{options}}}}}']
    else:
        backend = settings.EMAIL_BACKEND
        host = settings.EMAIL_HOST
        lines = [f'EMAIL_BACKEND = "{_SMTP}"', 'EMAIL_HOST, EMAIL_PORT, EMAIL_USE_TLS = "smtp.example.com", 587, True']
        lines += [f'EMAIL_HOST_USER, EMAIL_HOST_PASSWORD = "...", {password}']
    rejected = [name for name in senders if is_rejected_sender(getattr(settings, name))]
    sender_lines = [f'{name} = "noreply@{deploy.domains[0].removeprefix("www.")}"' for name in rejected]
    lines += sender_lines
    hint = f"Add EMAIL_PASSWORD to {deploy.env_file}, and these lines with your mail server to {file}. {BLOCKED_PORTS}"
    if found := re.search(r"\.(console|dummy|filebased|locmem)\.", backend or ""):
        message = f"Mail goes to the {found[1]} backend, so no mail is delivered."
        yield Finding("W112", message, hint, lines, needs_env_file=True)
    elif backend == _SMTP and host in ("localhost", "127.0.0.1"):
        message = "Mail goes to localhost, and litefs_deploy sets up no mail server there."
        yield Finding("W112", message, hint, lines, needs_env_file=True)
    elif rejected:
        values = " and ".join(f"{name} is {getattr(settings, name)!r}" for name in rejected)
        hint = f"Add an address that your mail service has verified to {file}, like this:"
        yield Finding("W112", f"Many mail services reject the sender: {values}.", hint, sender_lines)


@site_checks.register
def check_alerts(site: LoadedSite) -> Iterator[Finding]:
    """Warn if alerts would reach nobody (W114)."""
    alerts = site.alerts
    deploy = site.deploy
    file = site.file
    if alerts and alerts.mail_admins:
        hint = f'Correct that in {file}, or turn LITEFS["ALERTS"]["MAIL_ADMINS"] off.'
        if not settings.ADMINS:
            yield Finding("W114", "Alerts by mail reach nobody, because ADMINS is empty.", hint)
        elif mail := next(_check_delivery(deploy, file, ["SERVER_EMAIL"]), None):
            yield Finding("W114", f"Alerts by mail may reach nobody. {mail.message}", hint)
    elif not alerts or not (alerts.urls or alerts.heartbeat_url):
        hint = (
            f"For chat or push messages, set LITEFS_ALERT_URLS in {deploy.env_file} to Apprise URLs, like "
            f'ntfys://HOST/TOPIC. For mail to ADMINS, turn "MAIL_ADMINS" on in {file}.'
        )
        message = "Nobody gets a message when a machine dies or the backup stops."
        yield Finding("W114", message, hint, needs_env_file=True)
