"""Sends one message to all channels at once, for litefs_alerts."""

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import as_completed
from contextlib import suppress
from functools import partial

from django.conf import settings

from litefs_django.alerts import channels, times
from litefs_django.alerts.channels import SendResult
from litefs_django.alerts.heartbeat import timeout_error
from litefs_django.alerts.message import one_line
from litefs_django.conf.settings import AlertsConfig
from litefs_django.system.threads import run_in_thread

_Sender = Callable[[], SendResult]


def make_sender(alerts: AlertsConfig, channel: str, subject: str, body: str) -> _Sender:
    """Return a function that sends the message to one channel."""
    if channel not in alerts.channels:
        return lambda: SendResult("it is no longer in the settings, so restart litefs_run")
    subject = f"{alerts.site or one_line(channels.default_site_name())}: {subject}"
    command = "litefs_deploy status" if hasattr(settings, "LITEFS_DEPLOY") else "litefs_status"
    body = f"For the current state, run: python manage.py {command}\n{body}"
    if url := alerts.channels[channel]:
        return partial(channels.send_to_service, channels.load_service(url), subject, body)
    return partial(channels.send_mail, subject, body)


def send_all(senders: Mapping[str, _Sender]) -> Iterator[tuple[str, SendResult]]:
    """Call all senders at once. Yield each channel with its result as soon as it is known."""
    waiting = {run_in_thread(send): channel for channel, send in senders.items()}
    with suppress(TimeoutError):
        for done in as_completed(list(waiting), times.TIMEOUT):
            exception = done.exception()
            # The text of an exception may contain a URL, which is secret.
            result = SendResult(type(exception).__name__) if exception else done.result()
            yield waiting.pop(done), result._replace(error=one_line(result.error))
    for channel in waiting.values():
        yield channel, SendResult(timeout_error())
