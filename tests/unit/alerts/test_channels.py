"""The mail backend is a fake that raises smtplib's errors. tests/faults/alerts/test_command.py has a real server."""

import smtplib
from unittest.mock import Mock

import pytest

from litefs_django.alerts import channels


@pytest.mark.parametrize(
    ("error", "is_rejection"),
    [
        (smtplib.SMTPDataError(451, b"Try again later"), True),
        (smtplib.SMTPAuthenticationError(535, b"Wrong password"), True),
        (smtplib.SMTPRecipientsRefused({"ann@example.com": (550, b"No such user")}), True),
        (smtplib.SMTPConnectError(-1, b"Not a mail server"), False),
        (smtplib.SMTPServerDisconnected("Connection unexpectedly closed"), False),
        (TimeoutError("timed out"), False),
    ],
)
def test_only_a_reply_is_a_rejection(monkeypatch: pytest.MonkeyPatch, error: Exception, is_rejection: bool) -> None:
    monkeypatch.setattr(channels, "mail_problem", lambda: "")
    monkeypatch.setattr(channels, "mail_admins", Mock(side_effect=error))
    result = channels.send_mail("Subject", "Text")
    assert result.error == f"{type(error).__name__}: {error}"
    assert result.is_smtp_rejection is is_rejection
