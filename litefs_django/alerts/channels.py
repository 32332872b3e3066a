"""Sends a message with Django's mail or with Apprise."""

import logging
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from email.utils import parseaddr
from typing import Any, NamedTuple

import django
from django.conf import settings
from django.core.mail import mail_admins

BLOCKED_PORTS = (
    "DigitalOcean and some other hosting providers block the ports 25, 465 and 587. There, use another port of the "
    "mail service, often 2525, or its HTTP API."
)

_QUEUES = ("mailer.", "post_office.", "django_yubin.", "djcelery_email.")
# No sender can prove that it owns one of these domains.
_UNOWNED_DOMAIN = re.compile(r"[^.]*|.*\.(localhost|localdomain|local|invalid)|(.*\.)?example\.(com|net|org)")
_LOCAL_BACKENDS = tuple(f"django.core.mail.backends.{name}." for name in ("console", "dummy", "filebased", "locmem"))
# Apprise passes plain text to these services unchanged, although they render Markdown.
_MARKDOWN_SERVICES = ("Discord", "Mattermost")
_MARKDOWN = re.compile(r"[\\*_~`|\[\]]")  # the characters that need a backslash there


class SendResult(NamedTuple):
    """`error` is "" if the message was accepted. `is_smtp_rejection` is True if a mail server has replied with it."""

    error: str = ""
    is_smtp_rejection: bool = False


def default_site_name() -> str:
    """Return the first domain in ALLOWED_HOSTS, or else the name of the project's package."""
    domains = (host.lstrip(".") for host in settings.ALLOWED_HOSTS if re.search(r"\w\.[A-Za-z]", host))
    return next(domains, str(settings.SETTINGS_MODULE or "Django").partition(".")[0])


def mail_backend() -> str:
    """Return the path of the backend that mail_admins() uses; "" if there is none."""
    mailers = getattr(settings, "MAILERS", None) if django.VERSION >= (6, 1) else None
    if mailers is None:
        with warnings.catch_warnings(action="ignore"):  # Django 6.1 deprecates the setting
            return str(getattr(settings, "EMAIL_BACKEND", ""))
    smtp = "django.core.mail.backends.smtp.EmailBackend"
    return str(mailers["default"].get("BACKEND", smtp)) if "default" in mailers else ""


def mail_problem() -> str:
    """Return why mail from mail_admins() would not arrive, or ""."""
    if not settings.ADMINS:
        return "ADMINS is empty"
    backend = mail_backend()
    if not backend:
        return 'MAILERS has no "default"'
    return f"the backend {backend!r} delivers no mail" if backend.startswith(_LOCAL_BACKENDS) else ""


def mail_doubt() -> str:
    """Return why mail from mail_admins() may be lost after the backend has accepted it, or ""."""
    if mail_backend().startswith(_QUEUES):
        return f"the backend {mail_backend()!r} only queues mail, which can fail together with the cluster"
    if is_rejected_sender(settings.SERVER_EMAIL):
        return f"SERVER_EMAIL is {settings.SERVER_EMAIL!r}, a sender that many mail services reject"
    return ""


def is_rejected_sender(sender: object) -> bool:
    """Return True for an address without a real domain, such as Django's default root@localhost."""
    _, at, domain = parseaddr(str(sender))[1].rpartition("@")
    return not at or _UNOWNED_DOMAIN.fullmatch(domain.lower()) is not None


def send_mail(subject: str, body: str) -> SendResult:
    """Mail the message to ADMINS."""
    if problem := mail_problem():
        return SendResult(problem)
    try:
        mail_admins(subject, body)
    except Exception as error:  # each backend has its own exceptions
        return SendResult(f"{type(error).__name__}: {error}", _is_smtp_rejection(error))
    return SendResult()


def _is_smtp_rejection(error: BaseException) -> bool:
    import smtplib  # the system checks load this module in each process, and do not need that one

    if isinstance(error, smtplib.SMTPResponseException):
        return 400 <= error.smtp_code < 600  # the code is -1 if the reply is not SMTP
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return True
    # Another backend may wrap smtplib's error.
    return error.__cause__ is not None and _is_smtp_rejection(error.__cause__)


@contextmanager
def without_logging() -> Iterator[None]:
    """Disable logging in all threads. Apprise and urllib3 log the secret parts of URLs."""
    previous = logging.root.manager.disable
    logging.disable()
    try:
        yield
    finally:
        logging.disable(previous)


def load_service(url: str) -> Any:
    """Return Apprise's plugin for a URL; None if it has none. Call this `without_logging`."""
    from apprise import Apprise

    try:
        return Apprise.instantiate(url)
    except Exception:  # its text may contain the URL
        return None


def send_to_service(service: Any, subject: str, body: str) -> SendResult:
    """Send the message to a result of `load_service`. Call this `without_logging`."""
    from apprise import NotifyFormat, OverflowMode

    if service is None:
        return SendResult("Apprise cannot use this URL")
    if service.overflow_mode == OverflowMode.UPSTREAM:  # the service would reject a long message
        service.overflow_mode = OverflowMode.TRUNCATE
    subject = _without_mentions(subject)
    body = _without_mentions(body)
    if str(service.service_name) in _MARKDOWN_SERVICES and service.resolve_format("text") == NotifyFormat.TEXT:
        subject = _MARKDOWN.sub(r"\\\g<0>", subject)
        body = _MARKDOWN.sub(r"\\\g<0>", body)
    # With `body_format`, Apprise escapes the text for services that expect HTML or Markdown.
    if service.notify(title=subject, body=body, body_format=NotifyFormat.TEXT):
        return SendResult()
    return SendResult(f"the service ({service.service_name}) is unreachable, or has rejected the message")


def _without_mentions(text: str) -> str:
    """Break @everyone, Slack's <!channel> and <URL|label>, and Markdown's links, which Apprise may leave active."""
    text = re.sub(r"@|\](?=\()", "\\g<0>\N{ZERO WIDTH SPACE}", text)
    return text.replace("<", "\N{FULLWIDTH LESS-THAN SIGN}")
