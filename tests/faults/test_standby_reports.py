"""litefs_status and litefs_check say which node receives each write, on two nodes with data and a witness."""

from litefs_django.health.status.collecting import cluster_status
from tests.support.fixtures import MakeCluster
from tests.support.health import findings
from tests.support.messages import NO_STANDBY
from tests.support.node import Node


def wait_for_standby(node: Node, standby: Node, *problems: str) -> None:
    def is_reported() -> bool:
        status = cluster_status(node.settings)
        ids = tuple(problem.id for problem in status.problems)
        return (ids, status.standby, status.alone_since) == (problems, standby.name, None)

    node.wait_for(is_reported, f"{node.name} reports that {standby.name} is the standby")


def test_standby(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(witnesses=1)
    primary, replica, witness = cluster.primary, cluster.replica, cluster.nodes[-1]
    for node in cluster.nodes:
        wait_for_standby(node, replica)
    assert {"healthy": True, "standby": replica.name, "alone_since": None}.items() <= witness.report().items()

    replica.kill("all")
    primary.wait_for_line(NO_STANDBY)
    for node in (primary, witness):
        found = node.report()
        assert found["standby"] is None
        assert found["alone_since"]
        assert any(f"only {primary.name} has each write" in reason for reason in found["reasons"])
        assert {it["name"]: it["in_sync"] for it in found["nodes"] if it["in_sync"] is not None} == {
            primary.name: True,
            replica.name: False,
        }
    printed = primary.run_command("litefs_status").stdout
    assert (printed.count("Fix ("), printed.count("Fix (node-down)"), printed.count("has each write")) == (1, 1, 1)
    assert "in sync" in {finding["subject"] for finding in findings(primary)}

    replica.litefs["SYNCHRONOUS_MODE"] = "strict"
    cluster.start()
    wait_for_standby(primary, replica, "modes-differ")
    (finding,) = (it for it in findings(primary) if (it["subject"], it["level"]) == ("settings", "warning"))
    assert f"strict on {replica.name}" in finding["message"]
    assert f"True on {primary.name}" in finding["message"]

    cluster.promote(replica)
    wait_for_standby(replica, primary, "modes-differ")
    replica.wait_for(replica.votes, "it votes")
    primary.kill("all")
    replica.wait_for(lambda: replica.status()["refuses_writes"], "writes are refused")
    for node in (replica, witness):
        found = node.report()
        assert any("refuses all writes" in reason for reason in found["reasons"])
        assert (found["standby"], found["alone_since"]) == (None, None)
