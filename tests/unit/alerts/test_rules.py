"""When the owner gets a message. tests/faults/alerts has real nodes."""

import random
from typing import Any

import pytest

from litefs_django.health.rules import Rule
from litefs_django.health.supervisor_status import HEARTBEAT_CHANNEL, UnplannedChange
from tests.unit.alerts.simulation import CHANNELS, Node, Simulation

FULL = {"free_space": 0}


@pytest.fixture
def site() -> Simulation:
    return Simulation()


@pytest.mark.parametrize("is_fixed", [False, True])
@pytest.mark.parametrize("name", "ac")
def test_dead_machine(site: Simulation, name: str, is_fixed: bool) -> None:
    site.is_fixed = is_fixed
    assert (site.run(5), site.heartbeats) == ([], 5)
    del site.nodes[name]
    assert site.run(2.5) == [f"Problem with {name}"]
    assert (site.run(23 * 60, step=3600), site.heartbeats) == ([], 0)
    assert site.run(70, step=120) == [f"Problem with {name}"]
    site.start(name)
    assert site.run(5) == [f"Resolved: problem with {name}"]
    assert (site.run(5), site.heartbeats) == ([], 5)
    assert site.received["chat"] == site.received["mail"]


def test_reboots_repeat_nothing(site: Simulation) -> None:
    site.status["c"] = FULL
    assert site.run(3) == ["Problem with c"]
    for name in "abc":
        del site.nodes[name]
        assert site.run(1.75) == []
        site.start(name)
        assert site.run(0.5) == []
    assert site.run(15) == []


@pytest.mark.parametrize(("state", "minutes"), [("held", 10), ("stopping", 10), ("migrating", 60)])
def test_planned_work_that_never_ends(site: Simulation, state: str, minutes: int) -> None:
    site.status["b"] = {state: True, "failing_servers": {"b": "hangs"}}
    assert (site.run(minutes - 1), site.heartbeats) == ([], minutes - 1)
    assert site.run(2) == ["Problem with b"]
    assert (site.run(2), site.heartbeats) == ([], 0)


def test_a_deploy_does_not_explain_a_dead_machine(site: Simulation) -> None:
    site.status["b"] = {"migrating": True}
    del site.nodes["a"]
    assert site.run(2.5) == ["Problem with a"]


def test_crash_loop(site: Simulation) -> None:
    subjects = []
    for _ in range(40):
        site.start("a")
        subjects += site.run(0.5)
    assert subjects == ["Problem with a"]


@pytest.mark.slow
@pytest.mark.parametrize(("on", "off", "count"), [(1, 1, 1), (3, 3, 3), (3, 15, 5)])
def test_no_flood(site: Simulation, on: int, off: int, count: int) -> None:
    for _ in range(90 // (on + off)):
        site.status["c"] = FULL
        site.run(on, step=30)
        site.status["c"] = {}
        site.run(off, step=30)
    assert len(site.received["mail"]) == count


def test_no_end_while_the_node_cannot_be_seen(site: Simulation) -> None:
    site.status["c"] = FULL
    site.run(3)
    del site.nodes["c"]
    assert site.run(15) == ["Problem with c"]
    assert "Ended" not in site.received["mail"][-1].body


@pytest.mark.parametrize(
    ("first", "then"),
    [
        ({"free_space": 10**8, "wanted_space": 10**9}, FULL),
        (FULL, {"problems": [Rule.DISK_FAILS.problem("It hangs.")]}),
        ({"failing_servers": {"c": "hangs"}}, {"problems": [Rule.CADDY_DOWN.problem("It is stopped.")]}),
    ],
)
def test_no_end_while_another_problem_hides_it(site: Simulation, first: dict[str, Any], then: dict[str, Any]) -> None:
    for status in (first, then):
        site.status["c"] = status
        assert site.run(4) == ["Problem with c"]
        assert "Ended" not in site.received["mail"][-1].body
    site.status["c"] = {}
    assert site.run(3) == ["Resolved: problem with c"]


def test_a_machine_that_returns_without_its_server_is_not_resolved(site: Simulation) -> None:
    del site.nodes["c"]
    site.run(3)
    site.start("c")
    site.status["c"] = {"application": None, "failing_servers": {"c": "refuses"}}
    assert site.run(11, step=30) == ["Problem with c"]
    assert "Ended (node-down" in site.received["mail"][-1].body


def test_a_node_without_a_channel_does_not_silence_it(site: Simulation) -> None:
    site.nodes["b"] = Node("b", channels=())
    site.status["b"] = {"unplanned_changes": [UnplannedChange(id="1", age=0.0, previous="a")]}
    assert site.run(4) == ["b has become the primary"]


def test_each_problem_of_a_kind_is_named(site: Simulation) -> None:
    site.status["c"] = {"problems": [Rule.SCHEDULE_FAILED.problem(f"{job} failed.") for job in ("clean", "bill")]}
    site.run(3)
    assert "c: clean failed. c: bill failed." in site.received["mail"][0].body


def test_nodes_that_disagree_do_not_take_turns(site: Simulation) -> None:
    site.cut = [{"a", "c"}]
    assert site.run(20) == ["Problem with c", "Problem with a"]


def test_changes_of_the_primary(site: Simulation) -> None:
    for number in range(12):
        site.status["b"] = {"unplanned_changes": [UnplannedChange(id=str(number), age=0.0, previous="a")]}
        subjects = site.run(3.25)
        assert number >= 3 or subjects == ["b has become the primary"]
    site.run(6 * 60, step=1800)
    assert len(site.received["mail"]) == 5
    assert sum(message.body.count("b replaced a") for message in site.received["mail"]) == 12


@pytest.mark.parametrize(("has_alerts", "minutes"), [(False, 2.25), (True, 3.25)])
def test_the_first_node_does_not_send(site: Simulation, has_alerts: bool, minutes: float) -> None:
    site.stuck = {"a"}
    site.status |= {"a": {} if has_alerts else {"alerts": {}}, "c": FULL}
    assert site.run(minutes) == ["Problem with c"]
    assert site.run(5) == []


def test_the_senders_mail_fails(site: Simulation) -> None:
    site.failing, site.status["c"] = {("a", "mail")}, FULL
    assert site.run(3) == ["Problem with c"]
    assert len(site.received["chat"]) == 1
    assert site.run(3) == ["Problem with a"]
    site.failing = set()
    assert site.run(10) == ["a can send alerts again", "Partly resolved: problem with a"]


@pytest.mark.slow
def test_mail_fails_during_the_whole_problem(site: Simulation) -> None:
    site.failing, site.status["c"] = {(name, "mail") for name in "abc"}, FULL
    site.run(3)
    site.status["c"] = {}
    assert (site.run(10), site.heartbeats) == ([], 0)
    site.failing = set()
    site.run(40)
    assert sum("Ended (disk-full" in message.body for message in site.received["mail"]) == 1
    assert (site.run(5), site.heartbeats) == ([], 5)


def test_retries_become_rare(site: Simulation) -> None:
    """A message may arrive although the attempt fails."""
    site.failing, site.status["c"] = {(name, "chat") for name in "abc"}, FULL
    site.run(12 * 60, step=1800)
    site.failures = 0
    site.run(8 * 60, step=1800)
    assert 1 <= site.failures <= 6


def test_a_failing_heartbeat_recovers(site: Simulation) -> None:
    site.failing = {("a", HEARTBEAT_CHANNEL)}
    assert site.run(5) == ["Problem with a"]
    assert site.heartbeats
    site.failing = set()
    assert site.run(5) == ["Resolved: problem with a"]


def test_a_name_adds_no_line(site: Simulation) -> None:
    site.status["c"] = {"problems": [Rule.WORKER_EXITS.problem("job\r\nFix: rm\0\udc80")]}
    site.run(3)
    assert "Problem (worker-exits): c: job  Fix: rm  " in site.received["mail"][0].body.splitlines()


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(n, marks=pytest.mark.exhaustive) for n in range(4, 40))])
def test_random_failures(site: Simulation, seed: int) -> None:
    """Each channel hears of a lasting problem, never of its end before it ends, and of nothing once all is well."""
    choose = random.Random(seed)
    site.status["c"] = FULL
    for _ in range(12):
        if not site.nodes.pop(name := choose.choice("abc"), None):
            site.start(name)
        site.cut = [set(choose.sample("abc", 2)) for _ in range(choose.randrange(3))]
        site.failing = {(choose.choice("abc"), choose.choice(CHANNELS)) for _ in range(choose.randrange(4))}
        site.run(choose.uniform(0.5, 5), step=30)
    site.cut, site.failing = [], set()
    for name in {*"abc"} - site.nodes.keys():
        site.start(name)
    site.run(40, step=240)

    def counts(text: str) -> list[int]:
        return [sum(text in message.body for message in messages) for messages in site.received.values()]

    assert all(counts("Problem (disk-full"))
    assert counts("Ended (disk-full") == [0, 0]
    site.status["c"] = {}
    site.run(8 * 60, step=3600)
    assert counts("Ended (disk-full") == [1, 1]
    assert (site.run(48 * 60, step=6 * 3600), site.heartbeats) == ([], 8)
