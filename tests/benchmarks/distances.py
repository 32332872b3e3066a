"""Nodes in several regions: writes, failovers, a lossy network, the first copy of a database, and fifteen nodes.

A layout has a letter for each node. Region B is 30 ms from A, and C is 160 ms from A and 90 ms from B. Each line
compares a measurement with a reference from the same run, mostly the round trip as TCP sees it.

LITEFS_BENCH_PARTS selects some of PARTS, separated by commas. LITEFS_BENCH_ROUNDS is the number of failovers,
LITEFS_BENCH_MINUTES the time with loss, LITEFS_BENCH_MEGABYTES the size of the database to copy.
"""

from __future__ import annotations

import os
import shlex
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from litefs_django._litefs.diagnosis.results import RoleReason
from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.network import network_problem
from tests.cluster.raft.test_large import WRITE
from tests.cluster.raft.writers import PORT, Outcome, now, request
from tests.cluster.run.applications import web_server
from tests.cluster.run.nodes import DATABASE, SupervisedNode
from tests.machine import fuse_problem, litefs, wait_until

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "9"))
MINUTES = float(os.environ.get("LITEFS_BENCH_MINUTES", "60"))
MEGABYTES = int(os.environ.get("LITEFS_BENCH_MEGABYTES", "1000"))
LAYOUTS = os.environ.get("LITEFS_BENCH_LAYOUTS", "AAC,ABC,AABBC").split(",")
IDLE = 2.5  # seconds before each write, after which servers have closed their connections
TLS_PORT = 8443
FORM = {"Content-Type": "application/x-www-form-urlencoded"}

# What was measured, its value, the unit, and the name and value of the reference.
Figure = tuple[str, float, str, str, float]


class TlsCluster(RaftCluster):
    """Nodes forward requests to a second server on each node, with TLS."""

    def start(self) -> None:
        self._certificate = self.nodes[0].directory.parent / "certificate.pem"
        names = ",".join(f"IP:{self.network.address(host)}" for host in self.network.hosts)
        options = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=nodes -addext subjectAltName={names}".split()
        files = ["-keyout", f"{self._certificate}.key", "-out", str(self._certificate)]
        subprocess.run(["openssl", *options, *files], check=True, capture_output=True)
        for host, node in enumerate(self.nodes, 1):
            node.litefs["NODES"][node.name]["URL"] = f"https://{self.network.address(host)}:{TLS_PORT}"
            node.environment["SSL_CERT_FILE"] = str(self._certificate)
        super().start()

    def application(self, node: SupervisedNode) -> list[str]:
        server = web_server("gunicorn", f"{self.network.address(self.host(node))}:{TLS_PORT}")
        server += [f"--certfile={self._certificate}", f"--keyfile={self._certificate}.key"]
        return ["sh", "-c", f"{shlex.join(server)} & exec {shlex.join(super().application(node))}"]


def run() -> list[dict[str, Any]]:
    if problem := fuse_problem() or network_problem():
        raise SystemExit(problem)
    keys = "name", "value", "unit", "reference", "reference_value"
    parts = os.environ.get("LITEFS_BENCH_PARTS", ",".join(PARTS)).split(",")
    return [dict(zip(keys, figure, strict=True)) for part in parts for figure in PARTS[part]()]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["", "value", "reference", "", "ratio"]]
    for row in figures:
        value, reference = (f"{row[key]:.4g} {row['unit']}" for key in ("value", "reference_value"))
        lines.append([row["name"], value, row["reference"], reference, f"{row['value'] / row['reference_value']:.2f}"])
    return lines


@contextmanager
def _cluster(regions: str, kind: type[RaftCluster] = RaftCluster, **options: Any) -> Iterator[RaftCluster]:
    """Yield a cluster that has not started."""
    with tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory:
        yield kind(len(regions), Path(directory), litefs(), regions=regions, FORWARDING_TIMEOUT=20, **options)


def _settle(cluster: RaftCluster) -> None:
    """Wait until all nodes vote, and the primary and its standbys are the best ones."""

    def is_settled() -> bool:
        primary = cluster.mounted_primary()
        status = primary.run_command("litefs_status").stdout if primary else ""
        are_voting = all(node.node_file.is_voting() for node in cluster.nodes)
        has_standbys = "STANDBY" in status and "standbys" not in status
        return are_voting and has_standbys and RoleReason.STANDS_IN.value not in status

    wait_until(is_settled, "the roles are settled", timeout=400, context=cluster.output)


def _round_trip(cluster: RaftCluster, one: SupervisedNode, other: SupervisedNode) -> float:
    """Return the seconds that a TCP handshake takes."""
    cluster.network.enter(cluster.host(one))
    times = []
    for _ in range(3):
        began = now()
        socket.create_connection((cluster.network.address(cluster.host(other)), PORT)).close()
        times.append(now() - began)
    return min(times)


def _visit(cluster: RaftCluster, node: SupervisedNode) -> tuple[float, float]:
    """Return the seconds for a write, and for the page that shows it."""
    time.sleep(IDLE)
    began = now()
    written = request(cluster.connect(node.name), "POST", "/write/", "name=visit", FORM)
    middle, cookies = now(), "; ".join(cookie.partition(";")[0] for cookie in written.cookies)
    page = request(cluster.connect(node.name), "GET", "/read/?visitor=a&hold=0", None, {"Cookie": cookies})
    assert (written.status, page.status) == (200, 200), (written, page)
    assert node.name.encode() in page.body
    return middle - began, now() - middle


def writes() -> Iterator[Figure]:
    sides = [(layout, layout, RaftCluster, False) for layout in LAYOUTS]
    sides += [("AAC, TLS", "AAC", TlsCluster, False), ("AAC, ASGI", "AAC", RaftCluster, True)]
    for name, layout, kind, asgi in sides:
        with _cluster(layout, kind, asgi=asgi) as cluster, cluster:
            _settle(cluster)
            cluster.finish()
            primary, far = cluster.primary, cluster.nodes[-1]
            turns = [(_visit(cluster, primary), _visit(cluster, far)) for _ in range(5)]
            (here, page_here), (there, page_there) = (
                [1000 * median(turn[side][step] for turn in turns) for step in range(2)] for side in range(2)
            )
            trip = 1000 * _round_trip(cluster, far, primary)
            yield f"{name}: a write on the primary", here, "ms", "round trip to C", trip
            yield f"{name}: a write in C takes longer by", there - here, "ms", "round trip to C", trip
            yield f"{name}: the next page in C takes longer by", page_there - page_here, "ms", "round trip to C", trip


def failovers() -> Iterator[Figure]:
    """The primary loses power. Measures the time until another node acknowledges a write."""
    for layout in LAYOUTS:
        times = []
        with _cluster(layout) as cluster, cluster:
            trip = 1000 * _round_trip(cluster, cluster.nodes[0], cluster.nodes[-1])
            for number in range(ROUNDS):
                cluster.primary.wait_for(lambda: all(it.node_file.is_voting() for it in cluster.nodes), "all vote")
                _wait_for_standbys(cluster)
                times.append(_fail_over(cluster, cluster.ttl / 2 * (number + 0.5) / ROUNDS))
        for name, value in (("median", median(times)), ("longest", max(times))):
            yield f"{layout}: failover beyond LEASE_TTL, {name}", 1000 * (value - cluster.ttl), "ms", "A to C", trip


def _wait_for_standbys(cluster: RaftCluster) -> None:
    def are_near() -> bool:
        names = cluster.primary.standby_names()
        return len(names) == (len(cluster.nodes) - 1) // 2 and cluster.nodes[-1].name not in names

    wait_until(are_near, "the standbys are the near nodes", context=cluster.output)


def _fail_over(cluster: RaftCluster, since_renewal: float) -> float:
    """The moments cover the time between two renewals evenly."""
    primary, replicas = cluster.primary, cluster.replicas
    deadline = primary.lease_status()["local_lease"]["deadline"]
    wait_until(lambda: primary.lease_status()["local_lease"]["deadline"] > deadline, "the lease is renewed")
    time.sleep(since_renewal)
    failed = cluster.fails_now()
    cluster.network.isolate(cluster.host(primary))
    cluster.kill(primary, "all")
    # The usual writers still wait for a response of the old primary.
    while not (successor := next((node for node in replicas if node.is_primary()), None)):
        time.sleep(0.01)
    assert request(cluster.connect(successor.name), "POST", "/write/", "name=first", FORM).status == 200
    first = now()
    cluster.network.heal()
    cluster.restart(primary)
    cluster.is_repaired()
    return first - failed


def loss() -> Iterator[Figure]:
    """1 % of the packets are lost on all links, and each takes up to 25 % longer."""
    with ThreadPoolExecutor(len(LAYOUTS)) as pool:
        for figures in pool.map(_with_loss, LAYOUTS):
            yield from figures


def _with_loss(layout: str) -> list[Figure]:
    def counters(cluster: RaftCluster) -> tuple[int, int, int]:
        status = cluster.primary.lease_status()
        changes = sum(len(node.found("receives each write")) for node in cluster.nodes)
        return status["state"]["grants"], status["term"], changes

    with _cluster(layout) as cluster, cluster:
        _settle(cluster)
        for writer in cluster.writers.values():
            writer.pause = 3.0
        before, began = counters(cluster), now()
        cluster.network.spread(layout, jitter=0.25, loss=0.01)
        time.sleep(60 * MINUTES)
        after, tried = counters(cluster), [write for write in cluster.all_writes() if write.began > began]
        cluster.finish()
    names = "changes of the primary", "elections of Raft", "changes of a standby"
    failed = sum(write.outcome is not Outcome.ACKNOWLEDGED for write in tried)
    return [
        *(
            (f"{layout}: {name}", new - old, "", "minutes", MINUTES)
            for name, old, new in zip(names, before, after, strict=True)
        ),
        (f"{layout}: failed writes", failed, "", "writes", len(tried)),
    ]


def copy() -> Iterator[Figure]:
    """The node in C gets a new disk. The data is random, so that it cannot be compressed."""
    with _cluster("AAC", ttl=10.0) as cluster, cluster:
        _settle(cluster)
        primary, far = cluster.primary, cluster.nodes[-1]
        cluster.writers.pop(far.name).stop()
        far.stop()
        shutil.rmtree(far.data)
        for _ in range(MEGABYTES // 50):
            assert not primary.run_command("shell", "-c", WRITE.format(50)).returncode
        plain = _stream(cluster, primary, far)
        usual = _write_times(cluster, primary, now() - 10, now())
        position = primary.detector.position(DATABASE)
        assert position is not None
        copies = len(primary.found('writing snapshot "'))
        cluster.start_nodes([far])
        primary.wait_for_line('writing snapshot "', count=copies + 1)
        began = now()
        far.wait_for_line("snapshot received", timeout=900)
        received = now()
        far.wait_for(lambda: far.follows(primary), "it has the database", timeout=900)
        ended = now()
        during = _write_times(cluster, primary, began, ended)
    yield "copy to C, received", MEGABYTES / (received - began), "MB/s", "TCP", plain
    yield "copy to C, applied", MEGABYTES / (ended - began), "MB/s", "TCP", plain
    for name, share in (("median", 0.5), ("p99", 0.99)):
        with_copy, with_stream = (1000 * times[int(share * len(times))] for times in (during, usual))
        yield f"a write during the copy, {name}", with_copy, "ms", "during the TCP stream", with_stream


def _write_times(cluster: RaftCluster, node: SupervisedNode, began: float, ended: float) -> Sequence[float]:
    return sorted(it.ended - it.began for it in cluster.writers[node.name].writes if began < it.began < ended)


def _stream(cluster: RaftCluster, sender: SupervisedNode, receiver: SupervisedNode) -> float:
    """Return the megabytes per second of one TCP connection."""
    cluster.network.enter(cluster.host(receiver))
    with socket.create_server((cluster.network.address(cluster.host(receiver)), 0)) as listener:
        cluster.network.enter(cluster.host(sender))
        with socket.create_connection(listener.getsockname()) as sending, listener.accept()[0] as receiving:
            began, left, buffer = now(), MEGABYTES * 10**6, bytearray(1 << 20)
            with ThreadPoolExecutor(1) as pool:
                pool.map(sending.sendall, [bytes(10**6)] * MEGABYTES)
                while left:
                    left -= receiving.recv_into(buffer)
            return MEGABYTES / (now() - began)


def sizes() -> Iterator[Figure]:
    """Five nodes can be the primary. Ten more only read, and join later. CPU and traffic are of an idle site."""
    found = {}
    with _cluster("AAAAA" + "C" * 10) as cluster:
        voters, everyone = cluster.nodes[:5], cluster.nodes[0].litefs["NODES"]
        for node in cluster.nodes[5:]:
            everyone[node.name]["PRIORITY"] = 0
        cluster.starting = voters
        cluster.use_members(voters)
        with cluster:
            while cluster.writers:
                cluster.writers.popitem()[1].stop()
            for node in voters:
                node.stop()
                node.litefs["NODES"] = everyone
                cluster.restart(node)
                node.wait_for_line("This node votes.")
            for count, node in enumerate(cluster.nodes[4:], 5):
                if node not in voters:
                    cluster.start_nodes([node])
                node.wait_for_line("Booting worker")
                if not count % 5:
                    found[count] = _measure_size(cluster, cluster.nodes[:count])
    for count in (10, 15):
        for name, (value, unit) in found[count].items():
            yield f"{count} nodes: {name}", value, unit, "5 nodes", found[5][name][0]


def _measure_size(cluster: RaftCluster, nodes: Sequence[SupervisedNode]) -> dict[str, tuple[float, str]]:
    primary = wait_until(cluster.mounted_primary, "there is a primary")
    assert primary is not None
    write = median(_visit(cluster, primary)[0] for _ in range(5))
    lease = [process for node in nodes for process in node.lease_processes()]
    cpu, sent = _cpu(lease), sum(map(_sent, nodes))
    time.sleep(10)
    cpu, sent = _cpu(lease) - cpu, sum(map(_sent, nodes)) - sent
    return {
        "CPU of each lease process": (100 * cpu / 10 / len(nodes), "%"),
        "traffic of each node": (sent / 10 / 1000 / len(nodes), "kB/s"),
        "a write on the primary": (1000 * write, "ms"),
    }


def _cpu(processes: Sequence[psutil.Process]) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def _sent(node: SupervisedNode) -> int:
    """Return the bytes that this node's host has sent."""
    lines = Path(f"/proc/{node.pid}/net/dev").read_text().splitlines()
    return next(int(line.partition(":")[2].split()[8]) for line in lines if line.strip().startswith("node:"))


PARTS = {"writes": writes, "failovers": failovers, "copy": copy, "sizes": sizes, "loss": loss}
