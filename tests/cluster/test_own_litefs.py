"""The app on a LiteFS that the site starts itself, with the static lease of LiteFS's example for Docker."""

import json
from pathlib import Path

import pytest

from litefs_django.conf.parse import parse_settings
from litefs_django.health.replication import connection_problems
from litefs_django.health.status.collecting import cluster_status
from tests.support.cluster import Cluster
from tests.support.endpoint import Endpoint
from tests.support.fixtures import MakeCluster
from tests.support.machine import free_ports
from tests.support.node import Node
from tests.support.own_litefs import use_own_litefs
from tests.support.project.prepare import PASSWORD, USERNAME
from tests.support.traffic import Traffic
from tests.support.variants import exhaustive
from tests.support.visitor import Visitor

pytestmark = pytest.mark.slow

CLUSTER = "/admin/litefs_django/node/?status"
RECEIVERS = """
from litefs_django import signals
for name in ("became_primary", "became_replica", "health_changed"):
    receiver = lambda name=name, **kwargs: print("SIGNAL", name, kwargs.get("is_healthy"), flush=True)
    getattr(signals, name).connect(receiver, weak=False)
"""
ONLY_APP = """
import os
SECRET_KEY, INSTALLED_APPS = "key", ["litefs_django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE"]}}
"""


def shell(node: Node, code: str) -> str:
    return node.succeed("shell", "--no-imports", "--command", f"import litefs_django; {code}").strip()


def problems(node: Node, **keys: object) -> list[str]:
    settings = parse_settings(node.litefs | keys, {"default": "db.sqlite3"})
    return [problem.id for problem in cluster_status(settings).problems]


def change_to_raft(cluster: Cluster, listed: list[Node]) -> None:
    environment = cluster.nodes[-1].environment
    cluster.nodes[:] = listed
    cluster.election = "raft"
    for node in listed:
        node.environment = environment
        node.litefs["LEADER_ELECTION"] = "raft"
        del node.litefs["PRIMARY"]


@pytest.mark.parametrize("server", ["gunicorn", exhaustive("uvicorn")])
def test_two_keys_and_then_litefs_run(make_cluster: MakeCluster, tmp_path: Path, server: str) -> None:
    (tmp_path / "receivers.py").write_text(RECEIVERS)
    cluster = make_cluster(2, election="static", server=server, django={"MORE_APPS": ["receivers"]})
    listed = cluster.nodes[:]
    primary, replica = use_own_litefs(cluster, None)
    for node in cluster.nodes:
        node.environment["PYTHONPATH"] += f":{tmp_path}"
    primary.litefs["DATA_PATH"] = str(tmp_path / "not set")
    cluster.start()

    assert replica.fetch("POST", "/tag/?name=post", b"").json == {"node": "node1"}
    assert replica.fetch("GET", "/tag/?name=get").json == {"node": "node1"}
    assert replica.fetch("GET", "/litefs/liveness").status == 200
    assert replica.fetch("GET", "/litefs/readiness").json["primary"] == "127.0.0.1"
    said = [
        replica.succeed(*command) for command in (["litefs_status"], ["litefs_check"], ["litefs_migrate", "--check"])
    ]
    assert all("only this one was checked" in text for text in said)
    assert f"the primary answers at {primary.url}" in said[1]
    said.append(primary.succeed("litefs_check"))
    assert f"but LiteFS uses {str(primary.data)!r}" in said[-1]
    primary.succeed("litefs_export", "default", str(tmp_path / "copy.sqlite3"))
    assert "data.dir" in primary.run_command("litefs_shrink", "--noinput").stdout
    for node in cluster.nodes:
        output = node.succeed("litefs_on_primary", "shell", "--no-imports", "--command", "print('ran')")
        assert output == ("ran\n" if node is primary else "")
        node.wait_for_line("SIGNAL health_changed True")
    assert primary.found("SIGNAL became_primary")
    assert replica.found("SIGNAL became_replica")
    assert "accepts this node's signature" in said[1]
    secret, replica.litefs["SECRET"] = replica.litefs["SECRET"], "another" * 5
    assert 'Set the same LITEFS["SECRET"]' in replica.run_command("litefs_check").stdout
    replica.litefs["SECRET"] = secret
    assert "separate primary" in replica.run_command("litefs_run", "--", "true").stdout

    cluster.wait_equal()
    assert problems(replica) == []
    assert problems(replica, PRIMARY_URL=replica.url) == ["server-unreachable"]
    assert problems(replica, HTTP_PORT=primary.http_port) == ["node-down"]
    assert problems(replica, RUN_PATH=str(tmp_path / "receivers.py/run")) == ["writes-fail"]
    assert problems(replica, BACKUP=f"file://{tmp_path}/backup") == ["not-backed-up"]
    assert problems(replica, SHARED_DIRECTORIES={"media": tmp_path / "media"}) == ["node-fault"]
    primary.kill_server()
    assert problems(replica) == ["server-unreachable"]
    primary.stop()
    cluster.wait_for(lambda: not replica.report()["healthy"], "the replica misses its primary")
    replica.stop()
    assert replica.fetch("GET", "/litefs/liveness").status == 503
    said += [replica.run_command(command).stdout for command in ("litefs_status", "litefs_check", "migrate")]
    assert all("start your LiteFS" in text for text in said[-3:])
    assert not [text for text in said if "litefs_run" in text]
    replica.kill_server()

    # The same data directories, unchanged, under litefs_run with Raft.
    change_to_raft(cluster, listed)
    cluster.start()
    assert cluster.replica.fetch("POST", "/tag/?name=raft", b"").status == 200
    cluster.wait_equal()
    assert [node.tags() for node in listed] == [["post", "get", "raft"]] * 2


def test_a_lease_without_a_host_name(make_cluster: MakeCluster) -> None:
    """LiteFS's API then names no primary, whether the replica is connected or not."""
    cluster = make_cluster(2, election="static", server="gunicorn", django={"PAGES": "all"})
    primary, replica = use_own_litefs(cluster)
    for node in (primary, replica):
        # With this MAX_LAG, the lag does not show that the replica is disconnected.
        node.litefs |= {"METRICS": {}, "MAX_LAG": 3600}
        node.litefs["READS"] = ["/admin/*"]  # each node shows its own view of the cluster
    cluster.start()
    admin = Visitor()
    admin.get(replica, "/admin/login/")
    assert admin.post(replica, "/admin/login/", {"username": USERNAME, "password": PASSWORD}).status == 302
    cluster.wait_equal()

    assert "Healthy." in replica.succeed("litefs_status")
    assert "replica-behind" not in replica.succeed("litefs_check", "--format=json")
    assert replica.fetch("GET", "/litefs/readiness?lag=10s").status == 200
    for node in (primary, replica):
        assert "litefs_django_healthy 1.0" in node.fetch("GET", "/litefs/metrics").text
        assert 'class="success"' in admin.get(node, CLUSTER).text

    # The primary moves to a port that the replica's litefs.yml does not have.
    primary.stop()
    (port,) = free_ports(1)
    primary.litefs["HTTP_PORT"] = port
    primary.start()
    replica.kill_server()
    replica.start_server()
    replica.wait_ready()
    (problem,) = connection_problems(replica.settings, replica.name, followed=None, lag=0)
    message = problem.message
    # Each attempt to connect counts as a connection, for a moment.
    cluster.wait_for(lambda: message in replica.run_command("litefs_status").stdout, "litefs_status says so")
    cluster.wait_for(lambda: message in replica.run_command("litefs_check").stdout, "litefs_check says so")
    cluster.wait_for(lambda: message in admin.get(replica, CLUSTER).text, "the admin says so")
    cluster.wait_for(lambda: "replica-behind" in replica.fetch("GET", "/litefs/metrics").text, "the metrics say so")
    assert replica.fetch("GET", "/litefs/readiness?lag=1ms").status == 503


@pytest.mark.parametrize(("hostname", "expected"), [("web.internal", []), ("node2", ["server-unreachable"])])
def test_replay_needs_the_name_of_the_primary(make_cluster: MakeCluster, hostname: str, expected: list[str]) -> None:
    """With a static lease, LiteFS reports the replica's own lease.hostname as the primary's name."""
    cluster = make_cluster(2, election="static")
    _, replica = use_own_litefs(cluster, {"FORWARDING": "replay"})
    replica.yml["lease"]["hostname"] = hostname
    cluster.start(nodes=[cluster.primary])
    replica.start()
    cluster.wait_for(replica.is_serving, "the replica is in sync")
    found = cluster_status(replica.settings).problems
    assert [problem.id for problem in found] == expected
    assert all("lease.hostname" in problem.hint for problem in found)


@pytest.mark.exhaustive
def test_a_database_with_a_rollback_journal(make_cluster: MakeCluster) -> None:
    """Django's own backend creates such databases."""
    cluster = make_cluster(3, election="static", server="gunicorn")
    cluster.journal_mode = "DELETE"
    listed = cluster.nodes[:]
    use_own_litefs(cluster)
    cluster.start()
    with Traffic(cluster.nodes, pause=0, roaming=True) as traffic:
        cluster.wait_for(lambda: len(traffic.acknowledged()) > 100, "each visitor has written many times")
    traffic.check(cluster)
    for node in cluster.nodes:
        node.kill_server()
        node.stop()

    change_to_raft(cluster, listed)
    cluster.start()
    assert len(cluster.replica.tags()) == len(traffic.acknowledged())
    with Traffic(cluster.replicas, pause=0, roaming=True) as traffic:
        cluster.wait_for(lambda: len(traffic.acknowledged()) > 100, "each visitor has written many times")
        with traffic.disturbed():
            cluster.primary.kill("all")
            cluster.wait_settled()
        traffic.wait_for_writes()
    traffic.check(cluster)


@pytest.mark.exhaustive
def test_replay_the_proxy_and_missing_settings(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(2, election="static", server="gunicorn")
    primary, replica = use_own_litefs(cluster, {"FORWARDING": "replay", "METRICS": {}})
    proxy = Endpoint()
    proxy.name, (proxy.port,) = "proxy", free_ports(1)
    replica.yml["proxy"] = {
        "addr": f"127.0.0.1:{proxy.port}",
        "target": f"127.0.0.1:{replica.port}",
        "db": "db.sqlite3",
    }
    replica.yml["lease"]["hostname"] = "node1"
    cluster.start()
    cluster.wait_for(lambda: replica.found("proxy server listening"), "the proxy listens")
    for entrance in (replica, proxy):
        for method in ("POST", "GET"):
            assert entrance.fetch(method, "/tag/?name=a", b"").get("fly-replay") == "instance=node1"
    metrics = replica.fetch("GET", "/litefs/metrics").text
    assert "litefs_django_healthy 1.0" in metrics
    assert "litefs_db_txid" in metrics
    assert [(each["name"], each["role"]) for each in replica.report()["nodes"]] == [
        ("node2", "replica"),
        ("node1", "primary"),
    ]

    replica.kill_server()
    del replica.litefs["FORWARDING"]
    replica.start_server()
    replica.wait_ready()
    assert replica.fetch("POST", "/tag/?name=b", b"", timeout=10).status == 503
    replica.wait_for_line("Cannot send requests to the primary, 'node1'. Set LITEFS[\"PRIMARY_URL\"]")
    findings = json.loads(replica.run_command("litefs_check", "--format=json").stdout)["findings"]
    assert [each["subject"] for each in findings if each["level"] == "error"] == ["server"]
    assert "W024" in [each["id"][-4:] for each in findings]
    assert not replica.report()["healthy"]

    (tmp_path / "only_app.py").write_text(ONLY_APP)
    for node in (primary, replica):
        node.environment |= {"DJANGO_SETTINGS_MODULE": "only_app", "DATABASE": str(node.database())}
        node.environment["PYTHONPATH"] += f":{tmp_path}"
        assert shell(node, "print(litefs_django.is_primary())") == str(node is primary)
    primary.stop()
    cluster.wait_for(lambda: replica.detector.primary_name() is None, "the replica has no primary")
    assert "no primary is known" in replica.run_command("litefs_on_primary", "check").stdout
    assert "W021" in replica.succeed("check")
    assert "ENGINE" in replica.succeed("litefs_check")
