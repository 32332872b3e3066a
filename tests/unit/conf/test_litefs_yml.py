import subprocess
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from litefs_django.conf.conflicts import REJECTED
from litefs_django.conf.generate import render
from litefs_django.conf.parse import parse_settings
from tests.support.machine import SECRET
from tests.unit.conf.problems import TWO_NODES, only, problems

RAFT = {"NODE": "a", "NODES": TWO_NODES["NODES"], "SECRET": SECRET}


def rejected_keys(section: Any = REJECTED, path: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    found: list[tuple[str, ...]] = []
    for key, value in section.items():
        found += rejected_keys(value, (*path, key)) if isinstance(value, dict) else [(*path, key)]
    return found


def nested(path: tuple[str, ...], value: Any) -> dict[str, Any]:
    for key in reversed(path):
        value = {key: value}
    return value


def refusal(litefs: Path, directory: Path, config: dict[str, Any]) -> str:
    """Return what LiteFS prints when it rejects this litefs.yml."""
    (directory / "litefs.yml").write_text(render(config))
    command = [str(litefs), "mount", "-config", str(directory / "litefs.yml")]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    return result.stderr


@pytest.mark.parametrize("path", rejected_keys(), ids="-".join)
def test_rejected_keys(path: tuple[str, ...], litefs_binary: Path, tmp_path: Path) -> None:
    problem = only(problems({**RAFT, "LITEFS_YML": nested(path, "x")}))
    assert problem.code == "E008"
    assert problem.setting == 'LITEFS["LITEFS_YML"]' + "".join(f'["{key}"]' for key in path)
    # LiteFS knows the key: it only complains about the value.
    assert "cannot unmarshal" in refusal(litefs_binary, tmp_path, nested(path, [["x"]])) or path == ("exec",)


def test_litefs_reports_unknown_keys(litefs_binary: Path, tmp_path: Path) -> None:
    """This app leaves them to LiteFS."""
    parse_settings({**TWO_NODES, "LITEFS_YML": {"lease": {"reconnect_delay": "1s"}}}, {})
    config = {"lease": {"reconnect_delay": "1s"}}
    assert "field reconnect_delay not found" in refusal(litefs_binary, tmp_path, config)


@pytest.mark.parametrize("value", [None, "x", []])
@pytest.mark.parametrize("path", [("fuse",), ("http",), ("lease", "consul")])
def test_sections_are_dictionaries(path: tuple[str, ...], value: Any) -> None:
    assert only(problems({**RAFT, "LITEFS_YML": nested(path, value)})).message == f"{value!r} is not a dict."


@pytest.mark.parametrize("value", [None, Path("/trace"), timedelta(1)])
def test_values_without_equivalent_in_yaml(value: Any) -> None:
    assert "is not a str, number" in only(problems({**TWO_NODES, "LITEFS_YML": {"tracing": {"path": value}}})).message


@pytest.mark.parametrize("value", [True, "yes"])
def test_fuse_debug(value: object) -> None:
    problem = only(problems({**TWO_NODES, "LITEFS_YML": {"fuse": {"debug": value}}}))
    assert (problem.code, problem.setting) == ("E008", 'LITEFS["LITEFS_YML"]["fuse"]["debug"]')
    parse_settings({**TWO_NODES, "LITEFS_YML": {"fuse": {"debug": False}}}, {})


def test_candidate() -> None:
    """A fixed primary that is no candidate could not take the lease."""
    extra = {"LITEFS_YML": {"lease": {"candidate": False}}}
    parse_settings({**RAFT, **extra}, {})
    assert only(problems({**TWO_NODES, **extra})).setting == 'LITEFS["LITEFS_YML"]["lease"]["candidate"]'


@pytest.mark.parametrize("raw", [RAFT, TWO_NODES, {}], ids=["raft", "static", "alone"])
def test_http_address(raw: dict[str, Any]) -> None:
    problem = only(problems({**raw, "LITEFS_YML": {"http": {"addr": ":20202"}}}))
    assert problem.message == "is chosen by litefs_run at each start."
