import json
from dataclasses import asdict

from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.ipc.overload import Overload
from litefs_django.system.json_records import from_json
from tests.unit.alerts.simulation import Simulation

OVERLOADED, OVER = "The site is overloaded", "Resolved: the site is no longer overloaded"


def load(cluster: Simulation, names: str, refused: int, **hanging: int) -> None:
    for name in names:
        cluster.status[name]["overload"] = Overload(refused, {"home": 10.0, "shop.search": 90.0, "rare": 0.1}, hanging)


def test_three_overloaded_nodes_cause_one_alert_and_one_end() -> None:
    cluster, subjects = Simulation(), []
    cluster.status["a"]["failing_servers"] = {"a": "has not answered for 9 s"}
    for minutes, names, refused in [(0.5, "a", 50), (3, "abc", 100), (1, "abc", 0), (5, "abc", 7), (30, "bc", 900)]:
        load(cluster, names, refused)
        subjects += cluster.run(minutes)
    assert subjects == [OVERLOADED]
    assert cluster.heartbeats == 0
    assert cluster.received["mail"][0].body.splitlines()[2:] == [
        "Problem (overloaded): The site is overloaded: a, b, c refused 300 requests in the last minute. "
        "Views that took the time: shop.search (90%), home (10%).",
        "Some visitors get an error page (503) that asks them to try again.",
        "Fix: Make these views faster, cache them, or move their work to a task. Otherwise, use machines with more "
        "cores.",
    ]
    cluster.status = {name: {} for name in "abc"}
    assert cluster.run(30) == [OVER]


def test_a_burst_wakes_nobody() -> None:
    cluster = Simulation()
    load(cluster, "abc", 500)
    assert cluster.run(1.5) == []
    assert cluster.heartbeats
    load(cluster, "abc", 3)
    assert cluster.run(60) == []


def test_views_that_hang_are_named_even_with_few_visitors() -> None:
    cluster = Simulation()
    load(cluster, "b", 1, pay=4)
    assert cluster.run(3) == [OVERLOADED]
    body = cluster.received["mail"][0].body
    assert "b refused 1 request in the last minute. Requests hang for more than 30 s in: pay (4)." in body
    assert "Fix: The log has the stacks" in body


def test_the_subject_also_names_a_dead_node() -> None:
    cluster = Simulation()
    del cluster.nodes["c"]
    load(cluster, "ab", 50)
    assert cluster.run(3) == [f"{OVERLOADED}; problem with c"]


def test_overload_is_no_fault_of_the_node() -> None:
    status = SupervisorStatus(overload=Overload(50, {"home": 1.0}, {"pay": 1}))
    content = json.loads(json.dumps(asdict(status)))
    assert content["problems"] == []
    assert from_json(SupervisorStatus, content).overload == status.overload
    del content["overload"]
    assert from_json(SupervisorStatus, content).overload == Overload()
