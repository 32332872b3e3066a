"""litefs_alerts with a real mail server and real Apprise, on a network without a route out."""

import json
import logging
from collections.abc import Iterator
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from litefs_django.alerts import times
from litefs_django.alerts.heartbeat import request_heartbeat
from litefs_django.alerts.watch_config import MESSAGES
from tests.faults.alerts.recipients import TOKEN, Recipients
from tests.support.network import Network, network_problem
from tests.unit.configuring import Configure


@pytest.fixture
def recipients(monkeypatch: pytest.MonkeyPatch) -> Iterator[Recipients]:
    if problem := network_problem():
        pytest.skip(problem)
    monkeypatch.setenv("no_proxy", "*")
    with Network(1) as network, Recipients(network) as found, override_settings(**found.django), network.visiting(1):
        yield found


@pytest.fixture
def run(recipients: Recipients, configure: Configure, tmp_path: Path) -> Any:
    def run(option: str, **alerts: object) -> list[str]:
        """Return the lines of the output, then the error."""
        configure({"RUN_PATH": tmp_path, "NODE": "web1", "ALERTS": recipients.alerts | alerts})
        output = StringIO()
        try:
            call_command("litefs_alerts", option, stdout=output)
        except CommandError as error:
            return [*output.getvalue().splitlines(), str(error)]
        return output.getvalue().splitlines()

    return run


def test_all_accept(recipients: Recipients, run: Any) -> None:
    assert sorted(run("--test")) == ["HEARTBEAT_URL: accepted", "MAIL_ADMINS: accepted", "URLS[0]: accepted"]
    ((subject, body),), (post,) = recipients.mails, recipients.posts
    assert subject == post["title"] == "shop.example: Test of alerts"
    assert "Sent by web1" in body
    assert recipients.heartbeats == 1


def test_errors_contain_no_url(recipients: Recipients, run: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    recipients.refused.add(recipients.address)
    place = f"{recipients.address}/fails/{TOKEN}"
    assert sorted(run("--test", URLS=[f"json://{place}", f"typo://{place}"], HEARTBEAT_URL=f"http://{place}")) == [
        'Cannot send to HEARTBEAT_URL, MAIL_ADMINS, URLS[0], URLS[1] of LITEFS["ALERTS"].',
        "HEARTBEAT_URL: failed: HTTP status 500",
        "MAIL_ADMINS: failed: SMTPDataError: (451, b'Try again later')",
        "URLS[0]: failed: the service (JSON) is unreachable, or has rejected the message",
        "URLS[1]: failed: Apprise cannot use this URL",
    ]
    assert TOKEN not in caplog.text


@pytest.mark.exhaustive
def test_hanging_recipients_delay_no_other(recipients: Recipients, run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(times, "TIMEOUT", 4.0)
    recipients.hangs = True
    place = f"{recipients.address}/hangs?rto=60"
    first, *others, _ = run(
        "--test", URLS=[f"json://{place}", f"json://{recipients.address}"], HEARTBEAT_URL=f"http://{place}"
    )
    assert first == "URLS[1]: accepted"
    assert sorted(others) == [
        f"{name}: failed: no answer within 4 s" for name in ("HEARTBEAT_URL", "MAIL_ADMINS", "URLS[0]")
    ]


def test_no_success_if_nobody_is_told(run: Any, configure: Configure) -> None:
    with override_settings(ADMINS=[]):
        assert "MAIL_ADMINS: failed: ADMINS is empty" in run("--test")
    configure({})
    with pytest.raises(CommandError, match="Nobody gets alerts"):
        call_command("litefs_alerts", "--test")


@pytest.mark.exhaustive
@pytest.mark.parametrize("url", ["mmost://{}:80/token", "json://{}?format=markdown"])
def test_names_stay_text(recipients: Recipients, run: Any, monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    name = "*a* @all <!channel> <b> [c](d)"
    monkeypatch.setenv(MESSAGES, json.dumps(dict.fromkeys(("MAIL_ADMINS", "URLS[0]"), ("Problem", name))))
    run("--deliver", URLS=[url.format(recipients.address)])
    (post,) = recipients.posts
    text = post.get("text") or post["message"]
    assert r"\*a\*" in text
    assert [part for part in ("@all", "<", "](") if part in text] == []
    assert name in recipients.mails[0][1]


def test_no_service_gets_the_token_of_another(recipients: Recipients, run: Any) -> None:
    host = recipients.address
    lines = run("--test", URLS=[f"json://{host}/a,json://{host}/b"], HEARTBEAT_URL=f"http://{host}/c,http://{host}/d")
    assert sorted(recipients.paths) == ["/a", "/b", "/c"]
    assert "HEARTBEAT_URL: failed: the value has several URLs" in str(lines)


@pytest.mark.exhaustive
def test_ignored_heartbeats_with_status_200(recipients: Recipients, run: Any) -> None:
    """The server imitates the bodies of Healthchecks.io and Uptime Kuma."""
    for body, result, is_problem in (
        (b"OK", "accepted", False),
        (b'{"ok":true}', "accepted", False),
        (b"OK (not found)", "no check with this URL", True),
        (b"OK (rate limited)", "too many", True),
        (b'{"ok":false,"msg":"Monitor not found or not active."}', "paused or does not exist", True),
        (b'<!DOCTYPE html>\n<html lang="en">', "a web page", False),
    ):
        recipients.body = body
        assert result in run("--test", URLS=[], MAIL_ADMINS=False)[0]
        assert bool(request_heartbeat(f"http://{recipients.address}")) is is_problem


def test_advice(recipients: Recipients, run: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert "MAIL_ADMINS: accepted" in run("--test")
    advice = capsys.readouterr().err
    assert "may not arrive: SERVER_EMAIL is 'root@localhost'" in advice
    assert "Check that the service shows this heartbeat" in advice
    assert "2525" not in advice
    recipients.clean_up()
    run("--test", URLS=[])
    assert "2525" in capsys.readouterr().err
