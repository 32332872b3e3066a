"""The faults of test_table.py: each has a node's role, an end condition, and a limit on the time without writes."""

import math
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import psutil

from litefs_django.ipc import unfinished_requests
from litefs_django.system.file_lock import commit_lock_path, find_holder, writer_lock_path
from tests.faults.actions import firewall, on_input, open_transaction, without_power, write_megabytes
from tests.faults.faults import RESTART, SLOW_AND_LOSSY, kill, pause
from tests.faults.rounds import LEASE_TTL, Round, at_once, empty_disk
from tests.support.node import DATABASE, Node
from tests.support.verdicts import check_duration
from tests.support.visitor import Visit, Visitor, now

PRIMARY, STANDBY, REPLICA = "primary", "standby", "replica"
# Seconds beyond a documented time: writes are 0.1 s apart and use HTTP, and other clusters share the processor.
ALLOWANCE = 1.0
# Seconds that overlapping reads of up to a second add to a pause, according to the manual.
BESIDE_READERS = 3.0
# For `Case.seconds`.
FAILOVER = 3.4
PLANNED_CHANGE = 0.28
ITS_LENGTH = -1.0  # until the fault ends
NO_FIGURE = 2 * LEASE_TTL  # the manual has no figure. Transactions stay open in these cases, and delay other writes.


@dataclass(frozen=True)
class Case:
    """`fault` is one of the soak test's KINDS or a function, with `options`. It lasts until `until` returns."""

    role: str
    fault: str | Callable[..., None]
    until: Callable[[Round, Node], object]
    seconds: float = NO_FIGURE  # without a write, at most
    options: dict[str, Any] = field(default_factory=dict)
    server: str = "gunicorn"  # only the cluster with "uvicorn" has clocks

    def __str__(self) -> str:
        fault = self.fault if isinstance(self.fault, str) else self.fault.__name__
        return ", ".join([self.role, fault, *(f"{name}={value}" for name, value in self.options.items())])


# Faults that the soak test does not have


def lose_power(play: Round, node: Node) -> None:
    play.repairs.enter_context(without_power(play.cluster, node))
    play.ended.append(node)


def lose_disk(play: Round, node: Node) -> None:
    kill(play, node)
    empty_disk(node)


def stop(play: Round, node: Node) -> None:
    assert node.stop() == 0
    play.ended.append(node)


def stop_all(play: Round, node: Node) -> None:
    at_once([partial(stop, play, each) for each in play.cluster.nodes])


def kill_others(play: Round, node: Node) -> None:
    play.needs_ended = True
    for other in play.cluster.others(node):
        kill(play, other)


def promote_another(play: Round, node: Node) -> None:
    play.cluster.promote(play.cluster.replica)


def hang_server(play: Round, node: Node, *, after_commit: bool = False) -> None:
    """Stop the server between two transactions. In the middle of one, another watch restarts LiteFS instead."""
    time.sleep(1.5)  # a new server has more time until it has answered its supervisor, which no status shows
    if after_commit:
        visitor = Visitor(f"{play.name}-hanging")
        play.in_thread(lambda: play.visits.append(visitor.write(node, "commit-first", hold=5)))
    processes = node.processes("application")

    def is_stopped() -> bool:
        with ExitStack() as stack:
            stack.enter_context(node.paused("application"))
            node.wait_for(lambda: all(each.status() == psutil.STATUS_STOPPED for each in processes), "it is stopped")
            is_writing = any(
                find_holder(path(node.run_path, DATABASE)) for path in (writer_lock_path, commit_lock_path)
            )
            has_committed = unfinished_requests.has_running(node.run_path, unfinished_requests.Kind.PARTLY_SAVED)
            if is_writing or has_committed != after_commit:
                return False
            play.repairs.push(stack.pop_all())
            return True

    node.wait_for(is_stopped, "the server is stopped at the right moment")


def kill_litefs_of_only_replica(play: Round, node: Node) -> None:
    stop(play, *play.cluster.others(play.primary, node))
    node.kill("litefs")


def receive_nothing(play: Round, node: Node) -> None:
    """The primary can send only 4 MB ahead of LiteFS."""
    pause(play, node, "litefs")
    write_megabytes(play.primary, 5)


def receive_slowly(play: Round, node: Node) -> None:
    """This write would take 10 seconds. The messages of Raft are small."""
    play.repairs.enter_context(firewall(node, on_input("ip length > 2000 limit rate over 200 kbytes/second drop")))
    write_megabytes(play.primary, 2)


def read_long(play: Round, node: Node) -> None:
    play.repairs.enter_context(open_transaction(node))


def keep_transaction_open(play: Round, node: Node) -> None:
    play.noticed = math.inf
    play.repairs.enter_context(open_transaction(node, "DELETE FROM cluster_tag"))


# The states that end a fault


def no_wait(play: Round, node: Node) -> None:
    """Repair the fault immediately."""


def _next_write(play: Round, since: float, not_by: str = "") -> Visit:
    def find() -> list[Visit]:
        return [write for write in play.acknowledged(since) if write.by != not_by]

    return play.cluster.wait_for(find, "a write is acknowledged")[0]


def others_write(play: Round, node: Node) -> None:
    _next_write(play, now())
    for other in play.cluster.others(node, *play.ended):
        play.wait_working(other)


def lease_has_passed(play: Round, node: Node) -> None:
    """Wait for a successful write at least LEASE_TTL after the fault began."""
    _next_write(play, play.began + LEASE_TTL)


def others_keep_writing(play: Round, node: Node) -> None:
    lease_has_passed(play, node)
    others_write(play, node)


def another_takes_over(play: Round, node: Node) -> str:
    successor = _next_write(play, 0.0, not_by=node.name).by
    others_write(play, node)
    return successor


def standby_takes_over(play: Round, node: Node) -> None:
    assert [another_takes_over(play, node)] == play.standbys


def hands_over(play: Round, node: Node, reason: str) -> None:
    successor = play.cluster.node(another_takes_over(play, node))

    def reasons() -> list[str]:
        return [each["reason"] for each in successor.status()["unplanned_changes"] if each["age"] < now() - play.began]

    assert successor.wait_for(reasons, "the change is recorded") == [reason]


def server_is_replaced(play: Round, node: Node) -> None:
    hands_over(play, node, "application not responding")


def clock_is_outvoted(play: Round, node: Node) -> None:
    hands_over(play, node, "clock differs from that of most nodes")


def standby_is_replaced(play: Round, node: Node) -> None:
    (other,) = play.cluster.others(play.primary, node)
    play.cluster.wait_for(lambda: play.primary.standby_names() == [other.name], f"{other.name} is the standby")
    others_write(play, node)


def stream_is_cut(play: Round, node: Node) -> None:
    node.wait_for_line("Cut a stream from")
    check_duration(now() - play.began, below=5)
    others_keep_writing(play, node)


def third_node_writes(play: Round, node: Node) -> None:
    lease_has_passed(play, node)
    play.wait_working(*play.cluster.others(play.primary, node))


def cannot_forward(play: Round, node: Node) -> None:
    """Forwarded requests from this replica are refused, because their signatures have a time."""
    moved = now()
    play.add(node)
    others_keep_writing(play, node)
    writes = play.acknowledged(moved)
    assert {write.by for write in writes} == {play.primary.name}
    assert not [write for write in writes if write.asked != write.by and node.name in (write.asked, write.by)]


def two_writers_died(play: Round, node: Node) -> None:
    play.cluster.wait_for(lambda: len({tag.partition("-")[0] for tag in play.other_tags}) >= 2, "two are killed")


def a_write_fails(play: Round, node: Node) -> None:
    since = now()
    assert play.note(play.new_visitor().tag(node)).status in (500, 503)
    assert not play.acknowledged(since)


def one_lease(play: Round, node: Node) -> None:
    """The fault ends at about the time at which the lease expires."""
    time.sleep(LEASE_TTL)


def long_after_the_failover(play: Round, node: Node) -> None:
    """The attempts to connect again have become rare by then."""
    standby_takes_over(play, node)
    _next_write(play, play.began + 4 * LEASE_TTL)


def two_leases(play: Round, node: Node) -> None:
    """For a fault that leads to no particular state."""
    time.sleep(2 * LEASE_TTL)


def site_is_read_only(play: Round, node: Node) -> None:
    nodes = play.cluster.answering
    play.cluster.wait_for(lambda: not any(each.node_file.has_valid_lease() for each in nodes), "no node has a lease")
    check_duration(now() - play.began, below=LEASE_TTL + ALLOWANCE)
    expired = now()
    # More than MAX_WAITING_REQUESTS, so that one of them does not wait.
    for _ in range(5):
        play.in_thread(lambda: play.visits.append(play.new_visitor().tag(node)))
    play.cluster.wait_for(lambda: any(write.status == 503 for write in play.writes(expired)), "a write is refused")
    assert [play.note(play.new_visitor().read(each)).status for each in nodes] == [200] * len(nodes)
    assert not play.acknowledged(min(expired, play.began + LEASE_TTL))


# The rows of "By failure" in docs/explanation/guarantees.md
DOCUMENTED = {
    "Its machine dies, hangs or is disconnected: 1.6 s (2.1 s); with the longest lease, up to 3.4 s": [
        Case(PRIMARY, lose_power, standby_takes_over, FAILOVER),
        Case(PRIMARY, lose_disk, standby_takes_over, FAILOVER),
        Case(PRIMARY, "pause: all", standby_takes_over, FAILOVER),
        Case(PRIMARY, "network: one node cut off", long_after_the_failover, FAILOVER, server="uvicorn"),
        Case(PRIMARY, "network: one node sends nothing", standby_takes_over, FAILOVER),
    ],
    "Its LiteFS dies; the same node may continue: 0.26 s (0.34 s)": [Case(PRIMARY, "kill: litefs", others_write, 0.34)],
    "Its LiteFS hangs; the same node may continue: up to LEASE_TTL": [
        Case(PRIMARY, "pause: litefs", others_write, LEASE_TTL)
    ],
    "It is stopped, restarted or updated: 0.22 s (0.25 s)": [Case(PRIMARY, stop, another_takes_over, 0.25)],
    "You promote another node: 0.25 s (0.28 s)": [Case(PRIMARY, promote_another, another_takes_over, PLANNED_CHANGE)],
    # A node pauses after a handover for this reason, so each cluster has one such case.
    "Its application server is stopped by a signal: 4.7 s (6.8 s)": [
        Case(PRIMARY, hang_server, server_is_replaced, 6.8),
        Case(PRIMARY, hang_server, server_is_replaced, 6.8, {"after_commit": True}, server="uvicorn"),
    ],
    "Its disk or its commits hang or fail: up to 12 s": [Case(PRIMARY, "disk: hangs", another_takes_over, 12)],
    "Its disk is full: until a node with space has taken over; writes wait": [
        Case(PRIMARY, "disk: full", another_takes_over)
    ],
    "Its clock is more than 10 s off: until it has handed over; forwarded requests fail": [
        Case(PRIMARY, "clock: moved", clock_is_outvoted, options={"seconds": -3600}, server="uvicorn")
    ],
    "Its processes end: 0.07 s (0.10 s)": [Case(STANDBY, "kill: all", standby_is_replaced, 0.10)],
    "Only its LiteFS ends, and it is the only replica: up to 3 s": [
        Case(STANDBY, kill_litefs_of_only_replica, others_write, 3)
    ],
    "Its machine dies, hangs or is disconnected: 1.2 s (1.2 s)": [
        Case(STANDBY, "pause: machine", standby_is_replaced, 1.2, server="uvicorn"),
        Case(STANDBY, "network: one node cut off", standby_is_replaced, 1.2),
    ],
    "It is connected, but receives nothing: LEASE_TTL": [
        Case(STANDBY, receive_nothing, standby_is_replaced, LEASE_TTL)
    ],
    # test_large.py has a standby that no replica can replace.
    "It receives a write slowly: 3 s. If no other replica is up to date, writes wait for as long as the "
    "standby keeps receiving data": [Case(STANDBY, receive_slowly, standby_is_replaced, 3)],
    "Its disk hangs or fails: up to 2 s, if a majority has working disks": [
        Case(STANDBY, "disk: hangs", standby_is_replaced, 2)
    ],
    "It runs a long read: normally none": [Case(STANDBY, read_long, standby_is_replaced, 0)],
    "Another replica fails, or restarts with an empty disk: none": [
        Case(REPLICA, lose_disk, others_write, 0),
        Case(REPLICA, "kill: litefs", others_write, 0, server="uvicorn"),
        Case(REPLICA, "pause: application", others_keep_writing, 0),
        Case(REPLICA, "network: one node receives nothing", stream_is_cut, 0),
    ],
    "A process is killed in its commit: none": [
        Case(PRIMARY, "writer: killed in its commit", two_writers_died, 0),
        Case(PRIMARY, "writer: killed at any time", two_writers_died, 0),
    ],
    # test_clock.py has a witness.
    "The clock of a replica or a witness jumps: none, but a replica more than 10 s off cannot forward": [
        Case(REPLICA, "clock: moved", cannot_forward, 0, {"seconds": 3600}, server="uvicorn")
    ],
    "A process keeps a transaction open: until it ends; writes fail": [
        Case(PRIMARY, keep_transaction_open, a_write_fails, ITS_LENGTH)
    ],
    "The network loses a fifth of its packets: 1 to 2 s at a time; with a round trip of 200 ms, 10 s or more. "
    "Some writes fail, and roles may change": [
        Case(PRIMARY, "network: slow and lossy", lease_has_passed, 2, {"loss": 0.2}),
        Case(PRIMARY, "network: slow and lossy", two_leases, math.inf, SLOW_AND_LOSSY),
    ],
    # Each case checks the time from the repair until all nodes work.
    "Two of the three machines fail: until a majority is up": [
        Case(PRIMARY, kill_others, site_is_read_only, math.inf),
        Case(REPLICA, "network: all nodes cut off", site_is_read_only, math.inf),
    ],
    "All machines restart or lose power: until a majority is up": [Case(REPLICA, RESTART, others_write, math.inf)],
}

CASES = [
    *(case for cases in DOCUMENTED.values() for case in cases),
    Case(PRIMARY, "kill: lease", others_write),  # the next lease process may renew the lease in time
    Case(PRIMARY, "kill: supervisor", another_takes_over),
    Case(PRIMARY, "kill: application", another_takes_over),
    Case(PRIMARY, "kill: worker", others_write),
    Case(PRIMARY, "pause: lease", another_takes_over),
    Case(PRIMARY, "pause: all", one_lease),
    Case(PRIMARY, "pause: supervisor", others_keep_writing),
    Case(STANDBY, "network: two nodes cut off from each other", third_node_writes, options={"from_primary": True}),
]

EXHAUSTIVE = [
    Case(PRIMARY, stop_all, no_wait, math.inf),
    Case(PRIMARY, "pause: lease", one_lease),
    Case(PRIMARY, "network: one node receives nothing", another_takes_over),
    Case(PRIMARY, "network: slow and lossy", lease_has_passed, options={"delay": 0.1}),
    *(
        Case(REPLICA, kind, others_keep_writing, 0)
        for kind in (
            *(f"pause: {part}" for part in ("litefs", "lease", "all")),
            "kill: lease",
            "network: one node sends nothing",
        )
    ),
]
