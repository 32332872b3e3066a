from copy import deepcopy
from typing import Any

import pytest

from litefs_django.conf.generate import ConfigGenerator
from litefs_django.conf.parse import parse_settings
from tests.unit.conf.problems import TWO_NODES, only, problems

RAFT: dict[str, Any] = {
    "LEADER_ELECTION": "raft",
    "NODE": "web1",
    "NODES": {f"web{number}": {"ADDRESS": f"10.0.0.{number}"} for number in (1, 2, 3)},
    "SECRET": "x" * 32,
}


@pytest.mark.parametrize("key", ["NODE", "PRIMARY"])
def test_unknown_node(key: str) -> None:
    problem = only(problems({**TWO_NODES, key: "c"}))
    assert str(problem) == f'LITEFS["{key}"]: \'c\' is not in LITEFS["NODES"]. The nodes are: a, b.'


def test_unknown_node_with_an_invalid_primary() -> None:
    problem = only(problems({**TWO_NODES, "NODE": "laptop", "PRIMARY": None}))
    assert (problem.code, problem.setting) == ("E003", 'LITEFS["PRIMARY"]')


def test_no_nodes() -> None:
    assert only(problems({**RAFT, "NODES": {}})).setting == 'LITEFS["NODE"]'


@pytest.mark.parametrize("other", ["10.0.0.1", "WEB.example"])
def test_two_nodes_on_one_port(other: str) -> None:
    raw = deepcopy(TWO_NODES)
    raw["NODES"] = {"a": {"ADDRESS": other.lower()}, "b": {"ADDRESS": other, "RELAY_PORT": 20203}}
    parse_settings(raw, {})
    del raw["NODES"]["b"]["RELAY_PORT"]
    problem = only(problems(raw))
    assert problem.setting == 'LITEFS["NODES"]["b"]["RELAY_PORT"]'
    assert 'LITEFS["NODES"]["a"]["RELAY_PORT"]' in str(problem)


@pytest.mark.parametrize(("url", "port"), [("http://10.0.0.1:20204", 20204), ("https://10.0.0.1", 443)])
def test_litefs_and_application_server_on_one_port(url: str, port: int) -> None:
    raw = deepcopy(TWO_NODES)
    raw["NODES"]["a"] |= {"URL": url, "RELAY_PORT": port}
    assert only(problems(raw)).setting == 'LITEFS["NODES"]["a"]["URL"]'


@pytest.mark.parametrize(
    ("mount", "data", "run", "key"),
    [
        ("/a", "/a", "/r", "DATA_PATH"),
        ("/a", "/a/b", "/r", "DATA_PATH"),
        ("/a/b", "/a", "/r", "DATA_PATH"),
        ("/m", "/d", "/m/run", "RUN_PATH"),
        ("/r/m", "/d", "/r", "RUN_PATH"),
        ("/m", "/d", "/d", "RUN_PATH"),
    ],
)
def test_overlapping_paths(mount: str, data: str, run: str, key: str) -> None:
    problem = only(problems({**TWO_NODES, "MOUNT_PATH": mount, "DATA_PATH": data, "RUN_PATH": run}))
    assert (problem.code, problem.setting) == ("E006", f'LITEFS["{key}"]')


def test_drain_time_leaves_time_to_stop() -> None:
    parse_settings({**TWO_NODES, "DRAIN_TIME": 12.5}, {})
    problem = only(problems({**TWO_NODES, "DRAIN_TIME": 15}))
    assert str(problem) == (
        'LITEFS["DRAIN_TIME"]: is 15, more than half of LITEFS["STOP_TIMEOUT"] (25). '
        'Set LITEFS["STOP_TIMEOUT"] to 30 or more.'
    )


@pytest.mark.parametrize(("data", "run"), [("/d", "/d/run"), ("/r/d", "/r")])
def test_data_path_and_run_path_may_nest(data: str, run: str) -> None:
    parse_settings({**TWO_NODES, "MOUNT_PATH": "/m", "DATA_PATH": data, "RUN_PATH": run}, {})


def test_primary_is_a_name() -> None:
    problem = only(problems({**TWO_NODES, "PRIMARY": None}))
    assert (problem.code, problem.setting) == ("E003", 'LITEFS["PRIMARY"]')


def test_static_needs_a_primary() -> None:
    problem = only(problems({**RAFT, "LEADER_ELECTION": "static"}))
    assert (problem.code, problem.setting) == ("E005", 'LITEFS["PRIMARY"]')
    assert 'remove "LEADER_ELECTION"' in problem.hint


@pytest.mark.parametrize("keys", [{}, {"PRIMARY": "a"}], ids=["raft", "static"])
def test_only_several_nodes_need_a_secret(keys: dict[str, str]) -> None:
    assert parse_settings({"NODE": "a", "NODES": {"a": {"ADDRESS": "10.0.0.1"}}, **keys}, {}).secrets == ()
    problem = only(problems({"NODE": "a", "NODES": TWO_NODES["NODES"], **keys}))
    assert (problem.code, problem.setting) == ("E005", 'LITEFS["SECRET"]')


@pytest.mark.parametrize(
    ("changes", "code", "setting"),
    [
        ({"SECRET": []}, "E005", 'LITEFS["SECRET"]'),
        ({"LEASE_TTL": 1.2}, "E004", 'LITEFS["LEASE_TTL"]'),
        ({"PRIMARY": "web1"}, "E006", 'LITEFS["PRIMARY"]'),
        ({"RELAY_PORT": 0}, "E004", 'LITEFS["RELAY_PORT"]'),
        ({"NODES": {"web1": {"ADDRESS": "10.0.0.1", "WITNESS": True}}}, "E006", 'LITEFS["NODES"]'),
    ],
)
def test_raft(changes: dict[str, Any], code: str, setting: str) -> None:
    found = problems({**RAFT, **changes})
    assert (found[0].code, found[0].setting) == (code, setting)
    assert len({(problem.code, problem.setting.rpartition("[")[2]) for problem in found}) == 1


@pytest.mark.parametrize("mode", [True, "strict"])
def test_synchronous_mode_needs_litefs_run(mode: object) -> None:
    for listed in (RAFT, TWO_NODES):
        assert parse_settings({**listed, "SYNCHRONOUS_MODE": mode}, {}).synchronous_mode == mode
    problem = only(problems({"PRIMARY_URL": "http://primary:8000", "SYNCHRONOUS_MODE": mode}))
    assert (problem.code, problem.setting) == ("E006", 'LITEFS["SYNCHRONOUS_MODE"]')
    assert "only under litefs_run" in problem.message


def test_strict_needs_two_nodes_with_data() -> None:
    """Without "strict", a single node may write, and others can be added."""
    nodes = {**RAFT["NODES"], **{name: {"ADDRESS": name, "WITNESS": True} for name in ("web2", "web3")}}
    parse_settings({**RAFT, "NODES": nodes, "SYNCHRONOUS_MODE": True}, {})
    problem = only(problems({**RAFT, "NODES": nodes, "SYNCHRONOUS_MODE": "strict"}))
    assert (problem.code, problem.setting) == ("E006", 'LITEFS["SYNCHRONOUS_MODE"]')
    assert "each write would be refused" in str(problem)


def test_relay_and_application_server_on_one_port() -> None:
    nodes = {"web1": {"ADDRESS": "10.0.0.1", "URL": "http://10.0.0.1:20204"}}
    assert only(problems({**RAFT, "NODES": nodes})).setting == 'LITEFS["NODES"]["web1"]["URL"]'


def test_listed_nodes_do_not_use_http_port() -> None:
    nodes = {"a": {"ADDRESS": "10.0.0.1", "URL": "http://10.0.0.1:20202"}, "b": {"ADDRESS": "10.0.0.2"}}
    settings = parse_settings({**TWO_NODES, "NODES": nodes, "HTTP_PORT": 20202}, {})
    assert "20202" not in ConfigGenerator(settings).render()


def test_bind_address_with_a_fixed_primary() -> None:
    assert parse_settings({**TWO_NODES, "BIND_ADDRESS": "0.0.0.0"}, {}).relay_host == "0.0.0.0"


def test_witness_with_a_fixed_primary() -> None:
    nodes = {**TWO_NODES["NODES"], "c": {"ADDRESS": "10.0.0.3", "WITNESS": True}}
    problem = only(problems({**TWO_NODES, "NODES": nodes}))
    assert (problem.code, problem.setting) == ("E006", 'LITEFS["NODES"]["c"]["WITNESS"]')


@pytest.mark.parametrize(
    ("changes", "web1", "web2", "expected"),
    [
        ({}, {}, {"PRIORITY": -1}, '["web2"]["PRIORITY"]: -1 is less than 0'),
        ({}, {}, {"PRIORITY": "2"}, """["web2"]["PRIORITY"]: '2' is not an int"""),
        ({}, {}, {"PRIORITY": False}, '["web2"]["PRIORITY"]: False is not an int'),
        ({}, {}, {"PRIORITY": 2, "WITNESS": True}, "is 2, but a witness cannot be the primary"),
        ({}, {"PRIORITY": 0}, {"PRIORITY": 0}, "no node that can be the primary"),
        ({}, {"PRIORITY": 0}, {"WITNESS": True}, "no node that can be the primary"),
        ({"SYNCHRONOUS_MODE": "strict"}, {}, {"PRIORITY": 0}, "no node that can be the standby"),
        ({"LEADER_ELECTION": "static", "PRIMARY": "web1"}, {}, {"PRIORITY": 0}, 'is 0, but LITEFS["PRIMARY"]'),
    ],
)
def test_priority(changes: dict[str, Any], web1: dict[str, Any], web2: dict[str, Any], expected: str) -> None:
    nodes = {"web1": {"ADDRESS": "10.0.0.1", **web1}, "web2": {"ADDRESS": "10.0.0.2", **web2}}
    assert expected in str(only(problems({**RAFT, **changes, "NODES": nodes})))


def test_priority_0_overrides_litefs_yml() -> None:
    """The settings of litefs_deploy contain this LITEFS_YML."""
    nodes = {"web1": {"ADDRESS": "10.0.0.1", "PRIORITY": 0}, "web2": {"ADDRESS": "10.0.0.2"}}
    settings = parse_settings({**RAFT, "NODES": nodes, "LITEFS_YML": {"lease": {"candidate": True}}}, {})
    assert ConfigGenerator(settings).config["lease"]["candidate"] is False


def test_priority_outside_of_nodes() -> None:
    assert 'Set it for a node in LITEFS["NODES"]' in str(only(problems({**RAFT, "PRIORITY": 2})))
