"""The subcommand `logs`. tests/system/deploy/test_first_year.py uses it with a real journal."""

import json
import time
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.management.base import CommandError

from litefs_django.deploy.commands import logs
from litefs_django.deploy.commands.logs import Selection
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.journal import label_of
from litefs_django.deploy.layout import SiteLayout
from litefs_django.deploy.machines.facts import Facts

NOON = 1_593_604_800  # 2020-07-01 12:00 UTC


@pytest.fixture(autouse=True)
def _in_berlin(settings: Any) -> None:
    settings.TIME_ZONE = "Europe/Berlin"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ((None, None, None), ["--lines=100"]),
        ((None, None, "0"), ["--lines=0"]),
        (("2020-07-01", None, None), [f"--since=@{NOON - 14 * 3600}"]),
        (("2020-07-01 14:00", None, None), [f"--since=@{NOON}"]),
        ((None, "2020-07-01 12:00:00.250Z", None), [f"--until=@{NOON}.250999", "--lines=100"]),
        (("2020-07-01 14:00", "2020-07-01 14:00", "7"), [f"--since=@{NOON}", f"--until=@{NOON}.999999", "--lines=7"]),
        (("999999999d", None, "9" * 20), ["--since=@1", "--lines=1000000000"]),
    ],
)
def test_arguments_of_journalctl(options: tuple[str, str, str], expected: list[str]) -> None:
    assert Selection.parse(*options).as_arguments() == ["--reverse", *expected]


@pytest.mark.parametrize(("age", "seconds"), [("90s", 90), ("15m", 900), ("2 h", 7200), ("3d", 259200)])
def test_an_age(age: str, seconds: int) -> None:
    before = time.time()
    assert before - 1 <= (Selection.parse(age, None, None).since or 0) + seconds <= time.time()


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (("yesterday", None, None), "--since 'yesterday' is neither a time nor an age"),
        (("", None, None), "--since '' is neither"),
        ((None, "25:00", None), "--until '25:00' is not a time of day"),
        (("2999-01-01 00:00", None, None), "--since '2999-01-01 00:00' is in the future"),
        (("2020-10-25 02:30", None, None), "happened twice in Europe/Berlin"),
        (("1h", "2h", None), r"--since \(.*\) is after --until"),
        ((None, None, "-5"), "--lines '-5' is not a number of lines"),
    ],
)
def test_bad_values(options: tuple[str, str, str], error: str) -> None:
    with pytest.raises(CommandError, match=error):
        Selection.parse(*options)


def machine_with(journal: str, requests: str = "") -> Mock:
    machine = Mock(layout=SiteLayout("shop"), facts=Facts(), is_witness=True)
    machine.name = "web1"
    machine.ask.side_effect = lambda function, *arguments: journal if function == "journalctl" else requests
    return machine


def show(machine: Mock, selection: Selection, console: Mock | None = None, *, follows: bool = False) -> list[str]:
    console = console or Mock(verbosity=1)
    cluster = Mock(absent={}, each=lambda function, machines: {machine: function(machine)})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logs, "connect_to_deployed", lambda cluster: [machine])
        logs.show_logs(cluster, console, None, selection, follows=follows)
    return [call.args[0].removeprefix("2020-07-01 14:00:") for call in console.note.call_args_list]


def test_lines_keep_their_order_and_have_local_times() -> None:
    machine = machine_with(line("b\u2028c") + line("a"))
    assert show(machine, Selection(until=NOON), follows=True) == ["00.000+02:00 web1 a", "00.000+02:00 web1 b\u2028c"]
    machine.command.assert_not_called()  # it does not follow


def request(second: int, uri: str) -> str:
    fields = {"method": "GET", "uri": uri, "client_ip": "192.0.2.7"}
    return json.dumps({"ts": NOON + second, "request": fields, "status": 200, "duration": 0.0121}) + "\n"


def test_requests_and_workers_have_their_labels() -> None:
    journal = line("sent", SYSLOG_IDENTIFIER="run_huey") + line("printed", SYSLOG_IDENTIFIER="litefs-shop")
    machine = machine_with(journal, request(1, "/a/?") + '{"ts": 15936\n' + request(2, "/\x1b[2J ä"))
    assert [text.partition("web1 ")[2] for text in show(machine, Selection(lines=3))] == [
        "run_huey | sent",
        "request | GET /a/?... 200 12 ms from 192.0.2.7",
        "request | GET /%1B[2J%20%C3%A4 200 12 ms from 192.0.2.7",
    ]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("Error handling request /media/a.pdf?s=abc&v=1", "Error handling request /media/a.pdf?..."),
        ('"GET /?token=abc HTTP/1.1" 200', '"GET /?... HTTP/1.1" 200'),
        ("url: 'https://api.test/v1?key=abc' failed", "url: 'https://api.test/v1?...' failed"),
        ("Is a/b right? Yes", "Is a/b right? Yes"),
    ],
)
def test_no_line_has_a_query(text: str, shown: str) -> None:
    assert show(machine_with(line(text)), Selection()) == [f"00.000+02:00 web1 {shown}"]


@pytest.mark.parametrize(("verbosity", "priority"), [(1, "notice"), (2, "info")])
def test_our_own_lines_need_verbosity(verbosity: int, priority: str) -> None:
    show(machine := machine_with(""), Selection(), Mock(verbosity=verbosity))
    wanted = {f"--priority={priority}", "--unit=litefs-shop.service", "--unit=litefs-shop-*"}
    assert wanted < set(machine.ask.call_args_list[0].args)


@pytest.mark.parametrize(
    ("command", "label"),
    [
        ("python manage.py run_huey -w 2", "run_huey"),
        ("python3.14 -u -m celery -A shop worker", "celery"),
        ("./bin/my%job", "my_job"),
    ],
)
def test_the_label_of_a_command(command: str, label: str) -> None:
    assert label_of(command.split()) == label


def follow(console: Mock, history: str, later: str, code: int = 0) -> Mock:
    """Follow a machine, and return it. A local program replaces ssh: it prints `later`, and exits with the `code`."""
    machine = machine_with(history)
    machine.command.return_value = ["sh", "-c", f'printf %s "$0"; exit {code}', later]
    show(machine, Selection(), console, follows=True)
    return machine


def line(text: str, **fields: str) -> str:
    fields |= {"__REALTIME_TIMESTAMP": f"{NOON}000000", "__CURSOR": f"s={text}", "MESSAGE": text}
    return json.dumps(fields, ensure_ascii=False) + "\n"


def test_following_begins_after_the_newest_printed_line() -> None:
    machine = follow(Mock(verbosity=1), line("new") + line("old"), "")
    assert machine.command.call_args.args[-3:] == ("--follow", "--no-tail", "--after-cursor=s=new")
    assert follow(Mock(verbosity=1), "", "").command.call_args.args[-2:] == ("--follow", "--lines=0")


@pytest.mark.parametrize("rest", ["", '{"MESS'])
def test_a_lost_connection_is_an_error(rest: str) -> None:
    console = Mock(verbosity=1)
    with pytest.raises(DeployError, match=r"log of web1 .*exit code 255"):
        follow(console, "", line("whole") + rest, code=255)
    whole, lost = (call.args[0] for call in console.note.call_args_list)
    assert whole.endswith("web1 whole")
    assert lost == "Lost the log of web1."
