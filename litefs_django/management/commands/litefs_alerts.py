"""`manage.py litefs_alerts --test`: send a test message. The supervisor sends its alerts with --deliver."""

import json
import os
from argparse import SUPPRESS
from contextlib import suppress

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.alerts import channels
from litefs_django.alerts.channels import SendResult
from litefs_django.alerts.heartbeat import request_heartbeat
from litefs_django.alerts.sending import make_sender, send_all
from litefs_django.alerts.watch_config import MESSAGES
from litefs_django.cluster.peers.control import ask
from litefs_django.conf.required import require_supervised_settings
from litefs_django.conf.settings import AlertsConfig
from litefs_django.health.supervisor_status import HEARTBEAT_CHANNEL
from litefs_django.management.base import LiteFSCommand
from litefs_django.system.errors import SupervisorError


class Command(LiteFSCommand):
    help = 'Sends a test message to each recipient in LITEFS["ALERTS"]. Fails unless all of them accept it.'

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--test", action="store_true", help="Send a test message, and request the heartbeat URL.")
        parser.add_argument("--deliver", action="store_true", help=SUPPRESS)

    def handle(self, *, test: bool, deliver: bool, **options: object) -> None:
        if not test and not (deliver and MESSAGES in os.environ):
            raise CommandError("Add --test to send a test message.", returncode=2)
        configured = require_supervised_settings()
        alerts = configured.alerts or AlertsConfig()
        if test:
            text = f"Sent by {configured.cluster.this_name}. This is only a test, so visitors notice nothing."
            messages = dict.fromkeys(alerts.channels, ("Test of alerts", text))
        else:
            messages = json.loads(os.environ[MESSAGES])
        failed = []
        with channels.without_logging():
            senders = {channel: make_sender(alerts, channel, *message) for channel, message in messages.items()}
            url = alerts.heartbeat_url
            if test and url:
                senders[HEARTBEAT_CHANNEL] = lambda: SendResult(request_heartbeat(url, refuses_pages=True))
            if not senders:
                raise CommandError(
                    'Nobody gets alerts. Set "MAIL_ADMINS", "URLS" or "HEARTBEAT_URL" in LITEFS["ALERTS"].'
                )
            for channel, result in send_all(senders):
                error = result.error
                with suppress(SupervisorError):  # a test needs no supervisor, and a supervisor also reads the exit code
                    ask(configured.run_path, "alert_result", timeout=5, channel=channel, error=error, is_test=test)
                self.log(f"{channel}: failed: {error}" if error else f"{channel}: accepted")
                advice = _advice(channel, result) if test and self.verbosity else ""
                if advice:
                    self.stderr.write(advice, self.style.WARNING)
                if error:
                    failed.append(channel)
        if failed:
            raise CommandError(f'Cannot send to {", ".join(sorted(failed))} of LITEFS["ALERTS"].')


def _advice(channel: str, result: SendResult) -> str:
    """Return what the user should still check after a test, or ""."""
    if channel == HEARTBEAT_CHANNEL and not result.error:
        return "Check that the service shows this heartbeat. Some services, such as Cronitor, also accept a wrong URL."
    if channel != "MAIL_ADMINS" or channels.mail_problem():
        return ""
    doubt = channels.mail_doubt()
    lines = [f"The mail may not arrive: {doubt}."] if doubt else []
    if result.error and not result.is_smtp_rejection:
        lines.append(f"If the mail server is unreachable, check its port. {channels.BLOCKED_PORTS}")
    return "\n".join(lines)
