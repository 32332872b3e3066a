"""The options of --logs. tests/system/deploy/test_first_year.py uses them with a real journal."""

from __future__ import annotations

import json
import time
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.management.base import CommandError

from litefs_django.deploy.commands import logs
from litefs_django.deploy.commands.logs import Selection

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
