import math
import socket
from copy import deepcopy
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.strategies import SearchStrategy

from litefs_django.conf.generate import ConfigGenerator
from litefs_django.conf.parse import parse_settings
from litefs_django.conf.settings import SECRET_EXAMPLE, Node
from litefs_django.system.errors import DEVELOPMENT_HINT, SettingProblem
from tests.unit.conf.problems import TWO_NODES, only, problems
from tests.unit.conf.strategies import CONTROL, file_names, litefs_settings, patient


class TestDefaults:
    def test_single_node(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(socket, "gethostname", lambda: "laptop")
        settings = parse_settings({}, {})
        assert settings.cluster.nodes == (Node(name="laptop", address="127.0.0.1"),)
        assert settings.cluster.this_node.name == settings.cluster.primary == "laptop"

    @pytest.mark.parametrize(
        ("raw", "election", "primary", "is_synchronous", "ttl"),
        [
            ({"NODES": TWO_NODES["NODES"], "SECRET": "x" * 32}, "raft", None, True, 3),
            ({"NODES": {"a": {"ADDRESS": "10.0.0.1"}}}, "raft", None, True, 3),
            (TWO_NODES, "static", "a", True, 3),
            ({}, "static", "a", False, 30),
        ],
    )
    def test_election(
        self, raw: dict[str, Any], election: str, primary: str | None, is_synchronous: bool, ttl: float
    ) -> None:
        settings = parse_settings({"NODE": "a", **raw}, {})
        assert (settings.leader_election, settings.cluster.primary) == (election, primary)
        assert (settings.synchronous_mode, settings.lease_ttl) == (is_synchronous, ttl)

    @pytest.mark.parametrize(
        ("names", "raw", "shortest"),
        [("abc", {}, 1.3), ("ab", {}, 3), ("abc", {"PRIMARY": "a"}, 3), ("abc", {"LEASE_TTL": 3}, 3)],
    )
    def test_only_a_default_lease_that_others_can_take_over_is_shortened(
        self, names: str, raw: dict[str, Any], shortest: float
    ) -> None:
        nodes = {name: {"ADDRESS": f"10.0.0.{number}"} for number, name in enumerate(names, 1)}
        settings = parse_settings({"NODE": "a", "NODES": nodes, "SECRET": "x" * 32, **raw}, {})
        assert (settings.shortest_lease, settings.lease_ttl) == (shortest, 3)

    def test_an_unlisted_node_takes_any_free_port(self) -> None:
        assert parse_settings({}, {}).relay_port == 0
        assert parse_settings(TWO_NODES, {}).relay_port == 20204

    def test_node_is_the_host_name(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(socket, "gethostname", lambda: "b")
        raw = {key: value for key, value in TWO_NODES.items() if key != "NODE"}
        assert parse_settings(raw, {}).cluster.this_node.name == "b"

    def test_ports_of_all_nodes_and_of_one(self) -> None:
        raw = {**deepcopy(TWO_NODES), "HTTP_PORT": 30000}
        raw["NODES"]["b"]["HTTP_PORT"] = 30001
        assert [node.http_port for node in parse_settings(raw, {}).cluster.nodes] == [30000, 30001]

    def test_run_path_depends_on_mount_path(self) -> None:
        first, second = (parse_settings({"MOUNT_PATH": path}, {}).run_path for path in ("/a", "/b"))
        assert first.parent == second.parent == Path("/run/litefs_django")
        assert first != second


@pytest.mark.parametrize(
    ("value", "seconds"), [(5, 5.0), (2.5, 2.5), (timedelta(minutes=1), 60.0), (timedelta(milliseconds=1500), 1.5)]
)
def test_durations(value: Any, seconds: float) -> None:
    settings = parse_settings({**TWO_NODES, "RETENTION": value, "MAX_LAG": value}, {})
    assert (settings.retention, settings.max_lag) == (seconds, seconds)


def test_no_limit() -> None:
    assert parse_settings({**TWO_NODES, "MAX_REPLICATION_WAIT": None}, {}).max_replication_wait == math.inf


@pytest.mark.parametrize("value", ["/srv/litefs", Path("/srv/litefs"), "/srv/litefs/"])
def test_paths(value: Any) -> None:
    assert parse_settings({**TWO_NODES, "MOUNT_PATH": value}, {}).mount_path == Path("/srv/litefs")


@pytest.mark.parametrize(
    ("key", "value", "expected"),
    [
        (
            "MAX_LAG",
            "10s",
            "'10s' is not a number of seconds or a timedelta. Write seconds, like 10, or timedelta(seconds=10).",
        ),
        (
            "RETENTION",
            0,
            "0 is not between 1 and 315,360,000 seconds. Write seconds, like 600, or timedelta(minutes=10).",
        ),
        ("ENABLED", "false", "'false' is not True or False. Write True or False."),
        ("HTTP_PORT", "20203", "'20203' is not an int. Write a port, like 20202."),
        ("LEADER_ELECTION", "etcd", "'etcd' is not a valid choice. Write 'raft' or 'static'."),
        (
            "NODE",
            None,
            "None is not a str. Write this machine's name in NODES, like 'web1'. "
            "os.environ.get() returns None for a variable that is not set. " + DEVELOPMENT_HINT,
        ),
        (
            "SECRET",
            None,
            f"None is not a str or a list of str. Write {SECRET_EXAMPLE}. "
            "os.environ.get() returns None for a variable that is not set. " + DEVELOPMENT_HINT,
        ),
        ("MOUNT_PATH", "a", "'a' is not an absolute path without '..'. Write an absolute path, like '/litefs'."),
        ("NODES", [], 'The value is not a dict. Write {"web1": {"ADDRESS": "10.0.0.1"}}.'),
    ],
)
def test_messages(key: str, value: Any, expected: str) -> None:
    assert str(only(problems({**TWO_NODES, key: value}))) == f'LITEFS["{key}"]: {expected}'


class TestDatabases:
    @pytest.mark.parametrize(
        "name", ["db.sqlite3", Path("db.sqlite3"), "/litefs/db.sqlite3", Path("/litefs/db.sqlite3")]
    )
    def test_names(self, name: object) -> None:
        (database,) = parse_settings(TWO_NODES, {"default": name}).databases
        assert (database.alias, database.name) == ("default", "db.sqlite3")

    @pytest.mark.parametrize(
        "name",
        [None, "", 5, "sub/db", "./db", "/litefs/sub/db", "/litefs", "/srv/db", "/litefs/../db", "..", "db-wal"],
    )
    def test_invalid_names(self, name: object) -> None:
        problem = only(problems(TWO_NODES, {"default": name}))
        assert (problem.code, problem.setting) == ("E007", 'DATABASES["default"]["NAME"]')
        assert "MOUNT_PATH" in problem.hint

    @pytest.mark.parametrize("name", [":memory:", "file:x?mode=memory&cache=shared", "/srv/mode=memory"])
    def test_in_memory(self, name: str) -> None:
        problem = only(problems(TWO_NODES, {"default": name}))
        assert problem.code == "E007"
        assert "is an in-memory database" in problem.message
        assert "test runner" in problem.hint

    @pytest.mark.parametrize("aliases", [("default", "replica"), ("replica", "default")])
    def test_same_file_twice(self, aliases: tuple[str, str]) -> None:
        """A file of its own would leave a former read replica empty."""
        databases: dict[str, object] = {aliases[0]: "db.sqlite3", aliases[1]: Path("/litefs/db.sqlite3")}
        problem = only(problems(TWO_NODES, databases))
        assert problem.setting == 'DATABASES["replica"]["NAME"]'
        assert 'DATABASES["default"]' in problem.message
        assert 'remove DATABASES["replica"] and its router' in problem.hint


@pytest.mark.parametrize("raw", [None, [], "x", 5])
def test_litefs_is_a_dictionary(raw: object) -> None:
    problem = only(problems(raw))
    assert (problem.code, problem.setting) == ("E003", "LITEFS")


@pytest.mark.parametrize(
    ("key", "near"),
    [("MOUNTPATH", "MOUNT_PATH"), ("mount_path", "MOUNT_PATH"), ("NODE_S", "NODES"), ("Metrics", "METRICS")],
)
def test_similar_key_is_suggested(key: str, near: str) -> None:
    problem = only(problems({**TWO_NODES, key: 1}))
    assert (problem.code, problem.setting) == ("E002", f'LITEFS["{key}"]')
    assert problem.hint == f"Did you mean {near!r}?"


def test_all_keys_are_listed_if_none_is_similar() -> None:
    hint = only(problems({**TWO_NODES, "XYZZY": 1})).hint
    assert hint.startswith("The keys are: ")
    assert "MOUNT_PATH" in hint


def test_all_problems_are_reported_at_once() -> None:
    raw = {
        **TWO_NODES,
        "NODE": "c",
        "MOUNT_PATH": "litefs",
        "RETENTION": 0,
        "MAX_LAG": "10s",
        "ENABLE": True,
        "LITEFS_YML": {"lease": {"type": "consul"}, "exec": "app"},
    }
    assert {(problem.code, problem.setting) for problem in problems(raw, {"default": "a/b"})} == {
        ("E006", 'LITEFS["NODE"]'),
        ("E004", 'LITEFS["MOUNT_PATH"]'),
        ("E004", 'LITEFS["RETENTION"]'),
        ("E003", 'LITEFS["MAX_LAG"]'),
        ("E002", 'LITEFS["ENABLE"]'),
        ("E007", 'DATABASES["default"]["NAME"]'),
        ("E008", 'LITEFS["LITEFS_YML"]["lease"]["type"]'),
        ("E008", 'LITEFS["LITEFS_YML"]["exec"]'),
    }


@pytest.mark.parametrize(
    "secret",
    [5, "a short password", ["x" * 40, "a short password in a list"], [b"a password in a list of bytes, and long"]],
)
def test_secrets_are_not_shown(secret: Any) -> None:
    problem = only(problems({**TWO_NODES, "SECRET": secret}))
    assert problem.setting == 'LITEFS["SECRET"]'
    assert "password" not in str(problem)
    assert "x" * 32 not in repr(parse_settings({**TWO_NODES, "SECRET": "x" * 32}, {}))


def test_networks_of_metrics() -> None:
    problem = only(problems({**TWO_NODES, "METRICS": {"ADDRESSES": ["10.0.0.9", "10.0.0.1/8"]}}))
    assert str(problem) == (
        'LITEFS["METRICS"]["ADDRESSES"]: The value contains an invalid network: 10.0.0.1/8 has host bits set. '
        "Write a list of IP addresses or networks, like ['10.0.0.9', '10.1.0.0/16']."
    )


CONSUL = {"URL": "http://:password@10.0.0.9:8500", "KEY": "k"}


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"LEADER_ELECTION": "consul", "CONSUL": CONSUL}, "LEADER_ELECTION"),
        ({"LEADER_ELECTION": "consul"}, "LEADER_ELECTION"),
        ({"CONSUL": CONSUL}, "CONSUL"),
    ],
)
def test_consul_is_one_problem_that_names_both_ways(keys: dict[str, Any], key: str) -> None:
    problem = only(problems({"NODE": "a", "NODES": TWO_NODES["NODES"], **keys}))
    assert (problem.code, problem.setting) == ("E004", f'LITEFS["{key}"]')
    assert "with Raft" in problem.hint
    assert "your own LiteFS" in problem.hint
    assert "password" not in str(problem)


def test_problems_are_single_lines() -> None:
    assert str(SettingProblem("E004", 'LITEFS["X"]', "1 is wrong.", "Use 2.")) == 'LITEFS["X"]: 1 is wrong. Use 2.'
    assert str(SettingProblem("E004", 'LITEFS["X"]', "1 is wrong.", "")) == 'LITEFS["X"]: 1 is wrong.'


@patient
@given(litefs_settings(), st.dictionaries(st.sampled_from(["default", "other"]), file_names))
def test_valid_settings(raw: dict[str, Any], databases: dict[str, str]) -> None:
    if len(set(databases.values())) == len(databases):
        settings = parse_settings(raw, databases)
        assert {database.alias: database.name for database in settings.databases} == databases
        assert settings.cluster.this_name == raw["NODE"]
        assert [node.name for node in settings.cluster.nodes] == list(raw["NODES"])
        assert str(settings.mount_path) == raw["MOUNT_PATH"]
        assert settings.litefs_yml == raw["LITEFS_YML"]
        generator = ConfigGenerator(settings)
        assert yaml.safe_load(text := generator.render()) == generator.config
        assert "$" not in text


junk = [None, b"x", object(), ("a",), {1}]
not_text: SearchStrategy[Any] = st.sampled_from([*junk, 5, True, [], {}, ""])
not_a_flag: SearchStrategy[Any] = st.sampled_from([*junk, 0, 1, "True", []])
not_a_port: SearchStrategy[Any] = st.sampled_from([*junk, "1", 1.0, True, [], 0, 65536, -1])
not_a_duration: SearchStrategy[Any] = st.sampled_from([*junk, "10s", True, float("nan"), -1, 10**10, timedelta.max])
not_a_path = st.one_of(
    st.sampled_from([*junk, 5, True, "", "/", ".", "//x", "/a/../b", "/\ud800"]),
    st.text(min_size=1).filter(lambda text: not text.startswith("/")),
    st.sampled_from(CONTROL).map("/a{}b".format),
)
not_a_node: SearchStrategy[Any] = not_text | st.just("no-such-node")
INVALID: dict[str, SearchStrategy[Any]] = {
    "ENABLED": not_a_flag,
    "MOUNT_PATH": not_a_path,
    "DATA_PATH": not_a_path,
    "RUN_PATH": not_a_path,
    "LEADER_ELECTION": not_text | st.just("etcd"),
    "NODE": not_a_node,
    "NODES": st.sampled_from([*junk, [], "a", {"a": None}, {"a": {}}, {5: {"ADDRESS": "10.0.0.1"}}]),
    "PRIMARY": not_a_node,
    "HTTP_PORT": not_a_port,
    "RELAY_PORT": not_a_port,
    "LEASE_TTL": not_a_duration,
    "STOP_TIMEOUT": not_a_duration | st.just(9.9),
    "DRAIN_TIME": not_a_duration,
    "RETENTION": not_a_duration | st.sampled_from([0, 0.999]),
    "MAX_LAG": not_a_duration | st.just(0),
    "MAX_REPLICATION_WAIT": not_a_duration.filter(lambda value: value is not None),
    "ALLOW_OTHER": not_a_flag,
    "LITEFS_YML": st.sampled_from([*junk, [], "fuse: {}", {"exec": "app"}]),
    "BINARY": not_text,
    "SECRET": st.sampled_from([None, 5, {}, "", "short", ["x" * 32, "short"], ["x" * 32, None]]),
    "FORWARDING": not_text | st.just("proxy"),
    "FORWARDING_TIMEOUT": not_a_duration | st.just(0),
    "MAX_WAITING_REQUESTS": st.sampled_from([*junk, 0, -1]),
    "READS": st.sampled_from([None, "*", ["blog/"], ["/blog/<int:pk>/"]]),
    "WRITES": st.sampled_from([None, "/a", [5], ["login"], [""], {"/a"}]),
    "READ_YOUR_WRITES_TIMEOUT": not_a_duration,
}
INVALID_IN_NODE: dict[str, SearchStrategy[Any]] = {
    "ADDRESS": not_text | st.sampled_from(["0.0.0.0", "1.2.3", "a:1", "http://a", "a b", "a/b"]),
    "URL": not_text | st.just("http://a/b"),
    "PUBLIC_URL": not_text | st.just("http://a/b"),
    "HTTP_PORT": not_a_port,
    "RELAY_PORT": not_a_port,
    "WITNESS": not_a_flag,
}


@pytest.mark.slow
@patient
@given(raw=litefs_settings(), data=st.data())
def test_an_invalid_value_is_one_problem(raw: dict[str, Any], data: st.DataObject) -> None:
    for key, values in INVALID.items():
        found = problems(raw | {key: data.draw(values)})
        assert all(problem.setting.startswith(f'LITEFS["{key}"]') for problem in found)
        assert all(problem.hint for problem in found)


@patient
@given(raw=litefs_settings(), data=st.data())
def test_an_invalid_value_of_a_node_is_one_problem(raw: dict[str, Any], data: st.DataObject) -> None:
    name = data.draw(st.sampled_from(sorted(raw["NODES"])))
    valid = raw["NODES"][name]
    for key, values in INVALID_IN_NODE.items():
        raw["NODES"][name] = valid | {key: data.draw(values)}
        assert only(problems(raw)).setting == f'LITEFS["NODES"]["{name}"]["{key}"]'


@patient
@given(raw=litefs_settings(), data=st.data())
def test_missing_and_misspelt_keys(raw: dict[str, Any], data: st.DataObject) -> None:
    required = ["SECRET", "PRIMARY"] if len(raw["NODES"]) > 1 else []
    section, path, missing = data.draw(
        st.sampled_from(
            [
                *((node, f'LITEFS["NODES"]["{name}"]', "ADDRESS") for name, node in raw["NODES"].items()),
                *((raw, "LITEFS", key) for key in required if key in raw),
            ]
        )
    )
    value = section.pop(missing)
    assert only(problems(raw)).setting == f'{path}["{missing}"]'
    misspelt = missing[:-1] + "X"
    section[misspelt] = value
    assert {problem.setting for problem in problems(raw)} == {f'{path}["{missing}"]', f'{path}["{misspelt}"]'}


def test_binary_may_be_a_path() -> None:
    assert parse_settings({"BINARY": Path("/opt/litefs")}, {}).binary == "/opt/litefs"
