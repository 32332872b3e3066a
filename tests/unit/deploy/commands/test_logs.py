"""The options of --logs. tests/system/deploy/test_first_year.py uses them with a real journal."""

import json
import time
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.management.base import CommandError

from litefs_django.deploy.commands import logs
from litefs_django.deploy.commands.logs import Selection
from litefs_django.deploy.errors import DeployError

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


def test_lines_keep_their_order_and_have_local_times(monkeypatch: pytest.MonkeyPatch) -> None:
    machine, console = Mock(), Mock()
    machine.name = "web1"
    newest_first = ({"__REALTIME_TIMESTAMP": f"{NOON}000000", "MESSAGE": text} for text in ("b\u2028c", "a"))
    output = "\n".join(json.dumps(each, ensure_ascii=False) for each in newest_first)
    monkeypatch.setattr(logs, "connect_to_deployed", lambda cluster: [machine])
    cluster = Mock(absent={}, each=Mock(return_value={machine: output}))
    logs.show_logs(cluster, console, None, Selection(until=NOON), follows=True)
    start = "2020-07-01 14:00:00.000+02:00 web1"
    assert [call.args[0] for call in console.note.call_args_list] == [f"{start} a", f"{start} b\u2028c"]
    assert cluster.each.call_count == 1  # it does not follow


def follow(monkeypatch: pytest.MonkeyPatch, console: Mock, history: str, later: str, code: int = 0) -> Mock:
    """Follow a machine, and return it. A local program replaces ssh: it prints `later`, and exits with the `code`."""
    machine = Mock(ask=Mock(return_value=history))
    machine.name = "web1"
    machine.command.return_value = ["sh", "-c", f'printf %s "$0"; exit {code}', later]
    monkeypatch.setattr(logs, "connect_to_deployed", lambda cluster: [machine])
    cluster = Mock(absent={}, each=lambda function, machines: {machine: function(machine)})
    logs.show_logs(cluster, console, None, Selection(), follows=True)
    return machine


def line(text: str) -> str:
    return json.dumps({"__REALTIME_TIMESTAMP": f"{NOON}000000", "__CURSOR": f"s={text}", "MESSAGE": text}) + "\n"


def test_following_begins_after_the_newest_printed_line(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = follow(monkeypatch, Mock(), line("new") + line("old"), "")
    assert machine.command.call_args.args[-3:] == ("--follow", "--no-tail", "--after-cursor=s=new")
    assert follow(monkeypatch, Mock(), "", "").command.call_args.args[-2:] == ("--follow", "--lines=0")


@pytest.mark.parametrize("rest", ["", '{"MESS'])
def test_a_lost_connection_is_an_error(monkeypatch: pytest.MonkeyPatch, rest: str) -> None:
    console = Mock()
    with pytest.raises(DeployError, match=r"log of web1 .*exit code 255"):
        follow(monkeypatch, console, "", line("whole") + rest, code=255)
    whole, lost = (call.args[0] for call in console.note.call_args_list)
    assert whole.endswith("web1 whole")
    assert lost == "Lost the log of web1."
