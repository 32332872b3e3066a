"""The faults of the soak test. Each function causes one on a node, and leaves its end to the round."""

import math
import random
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

from tests.faults.rounds import LEASE_TTL, Round
from tests.support.disks import frozen
from tests.support.machine import fill_disk
from tests.support.node import Node
from tests.support.visitor import now

RESTART = "restart: all nodes, one of which was away"
NOTICED = 9.0  # seconds until a node has given up a disk that hangs
JUMPS = (-3600, -20, -5, 5, 20, 3600)  # seconds
SLOW_AND_LOSSY: dict[str, Any] = {"delay": 0.1, "loss": 0.2}


def kill(play: Round, node: Node, part: str = "all") -> None:
    node.kill(part)
    if part in ("supervisor", "application", "all"):
        play.ended.append(node)


def pause(play: Round, node: Node, part: str) -> None:
    play.repairs.enter_context(node.paused(part))


def pause_machine(play: Round, node: Node) -> None:
    """Pause the node with its clocks, as the host of a virtual machine does."""
    began = now()

    def correct_clocks() -> None:
        time.sleep(0.8)
        play.cluster.clocks.move(node, 0)
        if node is play.primary:
            time.sleep(LEASE_TTL / 2)  # if it is still the primary, the jump can end its lease

    play.repairs.callback(correct_clocks)
    pause(play, node, "all")
    play.repairs.callback(lambda: play.cluster.clocks.move(node, began - now(), boottime=began - now()))


def cut(play: Round, node: Node, is_cut: Callable[[Node, Node, Node], bool]) -> None:
    """Drop the packets for which `is_cut(node, origin, target)` is true."""
    hosts = list(enumerate(play.cluster.nodes, 1))
    play.repairs.callback(play.cluster.network.heal)
    play.cluster.network.fail(
        cut=[(a, b) for a, origin in hosts for b, target in hosts if is_cut(node, origin, target)]
    )


def cut_pair(play: Round, node: Node, *, from_primary: bool = False) -> None:
    other = play.primary if from_primary else play.chance.choice(play.cluster.others(node))
    cut(play, node, lambda node, *ends: set(ends) == {node, other})


def slow_down(play: Round, node: Node, **faults: Any) -> None:
    """`faults` are those of Network.fail."""
    play.noticed = math.inf  # the primary can lose its role at any time
    play.repairs.callback(play.cluster.network.heal)
    play.cluster.network.fail(**faults or play.chance.choice([{"delay": 0.1}, {"loss": 0.2}, SLOW_AND_LOSSY]))


def restart_all(play: Round, node: Node) -> None:
    """One node has no power while the others write, then none has."""
    play.needs_ended = True
    kill(play, node)
    for other in play.cluster.others(node):
        play.repairs.callback(kill, play, other)


def fill(play: Round, node: Node) -> None:
    filler = node.data / "filler"
    with suppress(OSError):  # a large write may take the space first
        fill_disk(node.data, left=1 << 20)
    play.repairs.callback(filler.unlink)
    with filler.open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(1 << 12))


def freeze(play: Round, node: Node) -> None:
    play.noticed = max(play.noticed, NOTICED)
    play.repairs.enter_context(frozen(node.data))


def move_clock(play: Round, node: Node, seconds: float = 0) -> None:
    """LiteFS is linked statically, so it keeps the machine's clock. Its lease uses Go's monotonic time anyway."""
    play.repairs.callback(play.cluster.clocks.move, node, 0)
    play.cluster.clocks.move(node, seconds or play.chance.choice(JUMPS))


def kill_writers(play: Round, node: Node, *, is_in_commit: bool) -> None:
    """One process after the other writes, and is killed."""
    stop, chance = threading.Event(), random.Random(play.chance.random())

    def run() -> None:
        while not stop.is_set():
            name, commits = f"killed{chance.getrandbits(48):x}", chance.randrange(10) if is_in_commit else -1
            command = [sys.executable, "-m", "tests.support.killed_writer", name, str(commits)]
            with node.popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
                assert process.stdout is not None
                while not stop.is_set() and not select.select([process.stdout], [], [], 0.1)[0]:
                    pass  # until its first commit; a replica refuses it
                with suppress(subprocess.TimeoutExpired):
                    process.wait(1.0 if is_in_commit else chance.uniform(0, 0.1))
                process.send_signal(chance.choice([signal.SIGKILL, signal.SIGTERM]))
                play.other_tags += process.stdout.read().split()

    pool = play.repairs.enter_context(ThreadPoolExecutor(1))
    play.repairs.callback(pool.submit(run).result)
    play.repairs.callback(stop.set)


_PARTS = ("litefs", "lease", "supervisor", "application", "all")
KINDS: dict[str, Callable[..., None]] = {
    **{f"kill: {part}": partial(kill, part=part) for part in (*_PARTS, "worker")},
    **{f"pause: {part}": partial(pause, part=part) for part in _PARTS},
    "pause: machine": pause_machine,
    "network: one node cut off": partial(cut, is_cut=lambda node, *ends: node in ends),
    "network: all nodes cut off": partial(cut, is_cut=lambda node, *ends: True),
    "network: two nodes cut off from each other": cut_pair,
    "network: one node sends nothing": partial(cut, is_cut=lambda node, origin, target: node is origin),
    "network: one node receives nothing": partial(cut, is_cut=lambda node, origin, target: node is target),
    "network: slow and lossy": slow_down,
    "writer: killed in its commit": partial(kill_writers, is_in_commit=True),
    "writer: killed at any time": partial(kill_writers, is_in_commit=False),
    "disk: full": fill,
    "disk: hangs": freeze,
    "clock: moved": move_clock,
    RESTART: restart_all,
}


def may_lose(kind: str, *, is_primary: bool) -> bool:
    """Return True if the fault may lose acknowledged writes that no replica has yet."""
    sort, _, detail = kind.partition(": ")
    if sort in ("network", "restart", "power"):
        return True
    return is_primary and sort not in ("clock", "writer") and detail not in ("application", "worker")
