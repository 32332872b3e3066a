"""Nodes in several regions: writes, failovers, a lossy network, the first copy of a database, and fifteen nodes.

A layout has a letter for each node. Region B is 30 ms from A, and C is 160 ms from A and 90 ms from B. Each line
compares a measurement with a reference from the same run, mostly the round trip as TCP sees it.

LITEFS_BENCH_PARTS selects some of PARTS, separated by commas. LITEFS_BENCH_ROUNDS is the number of failovers,
LITEFS_BENCH_MINUTES the time with loss, LITEFS_BENCH_MEGABYTES the size of the database to copy.
"""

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

from litefs_django.health.status.results import RoleReason
from tests.faults.actions import without_power, write_megabytes
from tests.faults.rounds import RENEWAL_INTERVAL
from tests.support.applications import web_server
from tests.support.cluster import Cluster
from tests.support.machine import fuse_problem, wait_until
from tests.support.network import network_problem
from tests.support.node import Node
from tests.support.traffic import Traffic
from tests.support.visitor import Outcome, Visitor, now

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "9"))
MINUTES = float(os.environ.get("LITEFS_BENCH_MINUTES", "60"))
MEGABYTES = int(os.environ.get("LITEFS_BENCH_MEGABYTES", "1000"))
LAYOUTS = os.environ.get("LITEFS_BENCH_LAYOUTS", "AAC,ABC,AABBC").split(",")
IDLE = 2.5  # seconds before each write, after which servers have closed their connections
TLS_PORT = 8443

# What was measured, its value, the unit, and the name and value of the reference.
Figure = tuple[str, float, str, str, float]


def _start_with_tls(cluster: Cluster) -> None:
    """Nodes forward requests to a second server on each node, with TLS."""
    certificate = cluster.directory / "certificate.pem"
    names = ",".join(f"IP:{node.address}" for node in cluster.nodes)
    options = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=nodes -addext subjectAltName={names}".split()
    files = ["-keyout", f"{certificate}.key", "-out", str(certificate)]
    subprocess.run(["openssl", *options, *files], check=True, capture_output=True)
    for node in cluster.nodes:
        node.member["URL"] = f"https://{node.address}:{TLS_PORT}"
        node.environment["SSL_CERT_FILE"] = str(certificate)
    for node in cluster.nodes:
        server = web_server("gunicorn", f"{node.address}:{TLS_PORT}")
        server += [f"--certfile={certificate}", f"--keyfile={certificate}.key"]
        node.start(application=["sh", "-c", f"{shlex.join(server)} & exec {shlex.join(node.application())}"])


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
def _cluster(regions: str, server: str = "gunicorn", **options: Any) -> Iterator[Cluster]:
    """Yield a cluster whose nodes have not started."""
    with tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory:
        cluster = Cluster(Path(directory), len(regions), network=True, server=server, **options)
        try:
            cluster.start_services()
            cluster.network.spread(regions)
            yield cluster
        finally:
            cluster.clean_up()


def _settle(cluster: Cluster) -> None:
    """Start the nodes. Wait until all vote, and the primary and its standbys are the best ones."""

    def is_settled() -> bool:
        status = cluster.primary.run_command("litefs_status").stdout
        has_standbys = "STANDBY" in status and "standbys" not in status
        return has_standbys and RoleReason.STANDS_IN.value not in status

    cluster.start()
    cluster.wait_voting()
    cluster.wait_for(is_settled, "the roles are settled", timeout=400)


def _round_trip(cluster: Cluster, one: Node, other: Node) -> float:
    """Return the seconds that a TCP handshake takes."""
    cluster.network.enter(cluster.host(one))
    times = []
    for _ in range(3):
        began = now()
        socket.create_connection((other.address, other.port)).close()
        times.append(now() - began)
    return min(times)


def _visit(node: Node) -> tuple[float, float]:
    """Return the seconds for a write, and for the page that shows it."""
    time.sleep(IDLE)
    visitor = Visitor()
    written, page = visitor.tag(node), visitor.read(node)
    assert (written.status, page.status, page.by) == (200, 200, node.name), (written, page)
    return written.ended - written.began, page.ended - page.began


def writes() -> Iterator[Figure]:
    for name in (*LAYOUTS, "AAC, TLS", "AAC, ASGI"):
        layout, _, variant = name.partition(", ")
        with _cluster(layout, "uvicorn" if variant == "ASGI" else "gunicorn") as cluster:
            if variant == "TLS":
                _start_with_tls(cluster)
            _settle(cluster)
            primary, far = cluster.primary, cluster.nodes[-1]
            turns = [(_visit(primary), _visit(far)) for _ in range(5)]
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
        with _cluster(layout) as cluster, cluster, Traffic(cluster.nodes, pause=0.05):
            trip = 1000 * _round_trip(cluster, cluster.nodes[0], cluster.nodes[-1])
            for number in range(ROUNDS):
                cluster.wait_voting()
                _wait_for_standbys(cluster)
                times.append(_fail_over(cluster, RENEWAL_INTERVAL * (number + 0.5) / ROUNDS))
        for name, value in (("median", median(times)), ("longest", max(times))):
            yield f"{layout}: failover, {name}", 1000 * value, "ms", "A to C", trip


def _wait_for_standbys(cluster: Cluster) -> None:
    def are_near() -> bool:
        names = cluster.primary.standby_names()
        return len(names) == (len(cluster.nodes) - 1) // 2 and cluster.nodes[-1].name not in names

    wait_until(are_near, "the standbys are the near nodes", context=cluster.output)


def _fail_over(cluster: Cluster, since_renewal: float) -> float:
    """The moments cover the time between two renewals evenly."""
    primary, replicas = cluster.primary, cluster.replicas
    deadline = primary.lease_status()["local_lease"]["deadline"]
    wait_until(lambda: primary.lease_status()["local_lease"]["deadline"] > deadline, "the lease is renewed")
    time.sleep(since_renewal)
    failed = now()
    with without_power(cluster, primary):
        # The usual writers still wait for a response of the old primary.
        while not (successor := next((node for node in replicas if node.is_primary()), None)):
            time.sleep(0.01)
        first = Visitor().tag(successor)
    assert first.status == 200, first
    cluster.start()
    return first.ended - failed


def loss() -> Iterator[Figure]:
    """1 % of the packets are lost on all links, and each takes up to 25 % longer."""
    with ThreadPoolExecutor(len(LAYOUTS)) as pool:
        for figures in pool.map(_with_loss, LAYOUTS):
            yield from figures


def _with_loss(layout: str) -> list[Figure]:
    def counters(cluster: Cluster) -> tuple[int, int, int]:
        status = cluster.primary.lease_status()
        changes = sum(len(node.found("receives each write")) for node in cluster.nodes)
        return status["state"]["grants"], status["term"], changes

    with _cluster(layout) as cluster:
        _settle(cluster)
        with Traffic(cluster.nodes, pause=3.0) as traffic, traffic.disturbed() as began:
            before = counters(cluster)
            cluster.network.spread(layout, jitter=0.25, loss=0.01)
            time.sleep(60 * MINUTES)
            after, tried = counters(cluster), traffic.writes(began)
        traffic.check(cluster)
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
    with _cluster("AAC", LEASE_TTL=10) as cluster, cluster, Traffic(cluster.nodes[:2], pause=0.05) as traffic:
        _settle(cluster)
        primary, far = cluster.primary, cluster.nodes[-1]
        far.stop()
        shutil.rmtree(far.data)
        for _ in range(MEGABYTES // 50):
            write_megabytes(primary, 50)
        plain = _stream(cluster, primary, far)
        usual = _write_times(traffic, primary, now() - 10, now())
        copies = len(primary.found('writing snapshot "'))
        far.start()
        primary.wait_for_line('writing snapshot "', count=copies + 1)
        began = now()
        far.wait_for_line("snapshot received", timeout=900)
        received = now()
        far.wait_for(lambda: far.follows(primary), "it has the database", timeout=900)
        ended = now()
        during = _write_times(traffic, primary, began, ended)
    yield "copy to C, received", MEGABYTES / (received - began), "MB/s", "TCP", plain
    yield "copy to C, applied", MEGABYTES / (ended - began), "MB/s", "TCP", plain
    for name, share in (("median", 0.5), ("p99", 0.99)):
        with_copy, with_stream = (1000 * times[int(share * len(times))] for times in (during, usual))
        yield f"a write during the copy, {name}", with_copy, "ms", "during the TCP stream", with_stream


def _write_times(traffic: Traffic, node: Node, began: float, ended: float) -> Sequence[float]:
    return sorted(it.ended - it.began for it in traffic.writes(began) if it.asked == node.name and it.began < ended)


def _stream(cluster: Cluster, sender: Node, receiver: Node) -> float:
    """Return the megabytes per second of one TCP connection."""
    cluster.network.enter(cluster.host(receiver))
    with socket.create_server((receiver.address, 0)) as listener:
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
        voters = cluster.nodes[:5]
        for node in cluster.nodes[5:]:
            node.member["PRIORITY"] = 0
        cluster.use_members(voters)
        cluster.start(nodes=voters)
        cluster.use_members(cluster.nodes)
        for count, node in enumerate(cluster.nodes, 1):
            if node in voters:
                node.stop()
            node.start_and_wait()
            if node in voters:
                cluster.wait_voting()
            if not count % 5:
                found[count] = _measure_size(cluster.primary, cluster.nodes[:count])
    for count in (10, 15):
        for name, (value, unit) in found[count].items():
            yield f"{count} nodes: {name}", value, unit, "5 nodes", found[5][name][0]


def _measure_size(primary: Node, nodes: Sequence[Node]) -> dict[str, tuple[float, str]]:
    write = median(_visit(primary)[0] for _ in range(5))
    lease = [process for node in nodes for process in node.processes("lease")]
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


def _sent(node: Node) -> int:
    """Return the bytes that this node's host has sent."""
    lines = Path(f"/proc/{node.pid}/net/dev").read_text().splitlines()
    return next(int(line.partition(":")[2].split()[8]) for line in lines if line.strip().startswith("node:"))


PARTS = {"writes": writes, "failovers": failovers, "copy": copy, "sizes": sizes, "loss": loss}
