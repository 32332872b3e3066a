"""litefs_check on real nodes, as a process."""

from __future__ import annotations

import os
import re
import socket
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from litefs_django._litefs.peers.control import ControlServer
from litefs_django._litefs.start import listening
from tests.support.cluster import Cluster
from tests.support.commands import check, errors_in, level, of, run
from tests.support.machine import fill_disk, free_ports, small_disk, suspend, wait_until
from tests.support.node import Node
from tests.support.plain import make_file, write

pytestmark = pytest.mark.slow


def test_before_a_node_has_ever_run(tmp_path: Path) -> None:
    node = Cluster(tmp_path / "new", 2, bare=True).nodes[0]
    code, found = check(node)
    assert code == 0
    for subject in ("machine", "binary", "directories", "port", "disk"):
        assert level(found, subject) == "ok", subject
    assert level(found, "supervisor") == "warning"
    assert "is down" in of(found, "supervisor")["message"]
    assert of(found, "port")["message"] == f"127.0.0.1, port {node.http_port} is free"
    assert level(found, "node2") == "warning"
    assert not [it for it in found if it["subject"] in ("mount", "cluster", "clocks", "migrations")]
    assert not (tmp_path / "new").exists()


@pytest.mark.exhaustive
def test_missing_migrations(trio: Cluster) -> None:
    position = trio.primary.position()
    for node, fix in zip(trio.nodes, ["Run litefs_migrate.", "Migrate the primary (node1)"], strict=False):
        code, found = check(node)
        assert (code, level(found, "migrations")) == (0, "warning")
        assert re.fullmatch(
            r"database 'default' \(db.sqlite3\) lacks \S+ and \d+ more\.", of(found, "migrations")["message"]
        )
        assert of(found, "migrations")["hint"].startswith(fix)
    assert trio.primary.position() == position


@pytest.mark.exhaustive
def test_missing_database_is_not_created(node: Node) -> None:
    _, printed, _ = run(node, "litefs_check")
    assert "warning  migrations   database 'default' (db.sqlite3) does not exist on this node yet." in printed
    assert not node.database().exists()


@pytest.mark.exhaustive
def test_problems_that_the_supervisor_reports(trio: Cluster) -> None:
    """The supervisor is a fake: a real one has no problem on demand."""
    node = trio.primary
    answer = {"problems": [("The disk hangs.", "Replace it.")]}
    with closing(ControlServer(node.run_path, {"status": lambda request, report: answer})):
        code, found = check(node)
    assert code == 1
    expected = {"level": "error", "subject": "supervisor", "message": "node1: The disk hangs.", "hint": "Replace it."}
    assert {**expected, "id": "", "rule": "node-fault"} in found


@pytest.mark.exhaustive
def test_the_urls_of_nodes_that_run(trio: Cluster) -> None:
    """Requests can be forwarded to a node only if something listens at its URL."""
    first, second, third = trio.nodes
    third.kill()
    ports = dict(zip(first.litefs["NODES"], free_ports(3), strict=True))
    with socket.create_server(("127.0.0.1", ports[second.name])):
        nodes = {
            name: {**member, "URL": f"http://127.0.0.1:{ports[name]}"} for name, member in first.litefs["NODES"].items()
        }
        assert not [it for it in check(first, NODES=nodes)[1] if it["subject"] == "forwarding"]
        found = of(check(second, NODES=nodes)[1], "forwarding")
    assert found["level"] == "warning"
    assert found["message"].startswith(
        f'LITEFS["NODES"]["{first.name}"]["URL"]: cannot connect to {nodes[first.name]["URL"]} (Connection refused)'
    )


@pytest.mark.exhaustive
def test_text_output(trio: Cluster) -> None:
    trio.nodes[2].kill()
    node = trio.nodes[0]
    code, printed, errors = run(node, "litefs_check")
    assert (code, errors) == (1, "")
    where = f"127.0.0.1:{trio.nodes[2].http_port}"
    assert f"error    node3        (node-down) http://{where}/info did not answer: Connection refused.\n" in printed
    assert f"{'':22}Fix: Check that node3 is on and reachable, and that litefs_run is running there." in printed
    assert re.search(r"^1 error, \d warnings\.$", printed, re.M)
    assert "\x1b[" not in printed
    _, quiet, _ = run(node, "litefs_check", "--verbosity=0")
    assert all(line.startswith(("error", "warning", " ")) for line in quiet.splitlines())


@pytest.mark.exhaustive
def test_a_node_that_is_down(trio: Cluster) -> None:
    gone = trio.nodes[2]
    gone.kill()
    _, found = check(trio.nodes[1])
    assert errors_in(found) == [f"http://127.0.0.1:{gone.http_port}/info did not answer: Connection refused."]
    # On that machine the dead mount is an error, too.
    _, found = check(gone)
    assert errors_in(found) == [f"LiteFS has exited and left {gone.mount} mounted."]
    assert str(gone.mount) in of(found, "mount")["hint"]
    assert [level(found, name) for name in ("node1", "node2")] == ["ok", "ok"]


def test_a_primary_that_is_down(trio: Cluster) -> None:
    primary = trio.nodes[0]
    primary.kill()
    primary.unmount()
    _, found = check(trio.nodes[1])
    assert "No node is primary." in errors_in(found)
    # On that machine litefs_check only reports that it does not run.
    code, found = check(primary)
    assert code == 0
    assert level(found, "supervisor") == level(found, "cluster") == "warning"
    assert of(found, "cluster")["message"] == "No node is primary."


@pytest.mark.exhaustive
@pytest.mark.parametrize("index", [0, 2], ids=["primary", "replica"])
def test_a_litefs_that_is_stopped(trio: Cluster, index: int) -> None:
    node = trio.nodes[index]
    with node.paused("litefs"):
        _, found = check(node)
        said = of(found, "mount")
        assert said["level"] == "error"
        assert said["message"] == f"LiteFS does not respond on {node.mount}: process {node.pid} is stopped."
        assert said["hint"] == f"Run: kill -CONT {node.pid}"
        assert level(found, "port") == "ok"
        assert not [it for it in found if it["subject"] == "migrations"]
        _, found = check(trio.nodes[1])
        assert "No node is primary." not in errors_in(found)
        assert ("The primary, node1, does not answer in time." in errors_in(found)) is (index == 0)
        assert f"http://127.0.0.1:{node.http_port}/info did not answer within 2 s." in errors_in(found)
    wait_until(lambda: not errors_in(check(node)[1]), "it goes on")


@pytest.mark.exhaustive
def test_checks_do_not_wait_for_a_stopped_litefs(trio: Cluster) -> None:
    node = trio.nodes[1]
    with node.paused("litefs"):
        code, _, errors = run(node, "check", "--deploy", "--tag", "litefs")
        assert code == 0, errors


def test_another_cluster(trio: Cluster, tmp_path: Path) -> None:
    with Cluster(tmp_path / "other", 1, bare=True) as other:
        (stranger,) = other.nodes
        nodes = {**trio.nodes[0].litefs["NODES"], "node3": stranger.litefs["NODES"]["node1"]}
        _, found = check(trio.nodes[0], NODES=nodes)
        errors = errors_in(found)
        assert errors[0].startswith("The nodes belong to different clusters: LFSC")
        assert errors[1] == "More than one node is primary: node1, node3."


@pytest.mark.exhaustive
def test_the_data_of_another_cluster(trio: Cluster) -> None:
    """Before such a node is started."""
    node = trio.nodes[2]
    node.stop()
    own = (node.data / "clusterid").read_text().strip()
    assert "cluster" not in [it["subject"] for it in check(node)[1] if it["level"] == "error"]
    (node.data / "clusterid").write_text("LFSC0000000000000000\n")
    code, found = check(node)
    assert code == 1
    (error,) = errors_in(found)
    assert f"'{node.data}' belongs to cluster LFSC0000000000000000, but node1 to cluster {own}." in error


@pytest.mark.exhaustive
def test_a_second_primary_before_it_is_started(trio: Cluster) -> None:
    node = trio.nodes[2]
    node.stop()
    _, found = check(node, PRIMARY="node3")
    assert any("'node1' is the primary of the running cluster" in error for error in errors_in(found))


@pytest.mark.exhaustive
def test_a_port_that_another_program_has(trio: Cluster) -> None:
    node = trio.nodes[2]
    node.stop()
    with socket.create_server(("127.0.0.1", node.http_port)):
        code, found = check(node)
    assert code == 1
    (error,) = (it for it in found if it["id"] == "litefs_django.E019")
    assert re.search(
        rf"port {node.http_port}: another process \({os.getpid()}, .+\) listens there\.$", error["message"]
    )


@pytest.mark.exhaustive
def test_a_port_that_another_litefs_has(trio: Cluster) -> None:
    node, other = trio.nodes[1], trio.nodes[2]
    node.stop()
    nodes = {name: dict(it) for name, it in node.litefs["NODES"].items()}
    nodes["node2"]["HTTP_PORT"], nodes["node3"]["HTTP_PORT"] = other.http_port, node.http_port
    code, found = check(node, NODES=nodes)
    assert code == 1
    (error,) = (it for it in found if it["id"] == "litefs_django.E019")
    assert f"another process ({other.pid}, litefs" in error["message"]


@pytest.mark.exhaustive
def test_a_port_whose_process_is_another_user_s(trio: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process id is hidden, which a test as root must fake. litefs_check asks LiteFS itself instead."""
    monkeypatch.setattr(listening, "_listening_process", lambda port: None)
    node, other = trio.nodes[:2]
    own = listening.find_listener(node.settings)
    assert own is not None
    assert own.is_ours
    assert str(own) == "the LiteFS of this node"
    elsewhere = listening.find_listener(replace(node.settings, data_path=other.data))
    assert elsewhere is not None
    assert not elsewhere.is_ours
    suspend(node.pid)
    said = "another process (or a LiteFS of this node that hangs"
    assert str(listening.find_listener(node.settings)).startswith(said)


@pytest.mark.exhaustive
def test_settings_changed_after_the_start(trio: Cluster) -> None:
    node = trio.nodes[1]
    nodes = {**node.litefs["NODES"], "node2": {"ADDRESS": "127.0.0.2", "HTTP_PORT": node.http_port}}
    _, found = check(node, NODES=nodes)
    assert level(found, "port") == "warning"
    assert "LiteFS is running, but does not listen on 127.0.0.2" in of(found, "port")["message"]


@pytest.mark.exhaustive
def test_disk_space(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "nodes", 1, bare=True)
    (node,) = cluster.nodes
    with small_disk(node.data, 150), cluster:
        make_file(node.database(), before="PRAGMA journal_mode = WAL")
        assert level(check(node)[1], "disk") == "ok"
        write(node, "INSERT INTO t (filler) VALUES (randomblob(42000000))")
        finding = of(check(node)[1], "disk")
        assert finding["level"] == "warning"
        assert finding["rule"] == "disk-low"
        assert re.match(r"Have 8\d\.\d MB free", finding["hint"])
        fill_disk(node.data, 2 << 20)
        finding = of(check(node)[1], "disk")
        assert finding["level"] == "error"
        assert "commits are about to fail" in finding["message"]


@pytest.mark.exhaustive
def test_invalid_settings_are_the_only_findings(node: Node) -> None:
    code, found = check(node, MAX_LAG="10s")
    assert code == 1
    (finding,) = found
    assert finding["id"] == "litefs_django.E003"
    assert finding["hint"] == "Write seconds, like 10, or timedelta(seconds=10)."


@pytest.mark.exhaustive
def test_without_litefs(node: Node) -> None:
    code, found = check(node, ENABLED=False)
    assert code == 0
    assert [finding["level"] for finding in found] == ["warning"]
