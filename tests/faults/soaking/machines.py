"""Events that affect a whole machine: a power cut, and the slow copy to an empty disk."""

import subprocess
import tempfile
import time
import uuid
from collections.abc import Sequence
from pathlib import Path

from tests.faults import actions
from tests.faults.false_health import WRITE_TIMEOUT
from tests.faults.rounds import Round, empty_disk
from tests.faults.soaking.ledgers import Ledgers
from tests.support.node import Node
from tests.support.visitor import now

_BOOT_ID = "/proc/sys/kernel/random/boot_id"
_COPY_RATE = 400_000  # bytes a second
_COPY_WATCHED = 5.0  # seconds


def cut_power(play: Round, ledgers: Ledgers, nodes: Sequence[Node]) -> None:
    """Cut the power of these nodes and their workers until the round's repairs."""
    for node in nodes:
        ledgers.without_power.add(node)
        ledgers.kill_workers(node)
    actions.cut_power(play.cluster, nodes, play.chance)
    for node in nodes:
        play.ended.append(node)
        play.repairs.callback(_boot, ledgers, node)


def change_boot_id(directory: Path) -> None:
    """Show a new boot ID in the soak test's own /proc. All nodes share it, so none may be running."""
    with tempfile.NamedTemporaryFile("w", dir=directory) as file:
        print(uuid.uuid4(), file=file, flush=True)
        # Linux cannot mount over the deleted file of an earlier call.
        subprocess.run(["umount", _BOOT_ID], capture_output=True, check=False)
        subprocess.run(["mount", "--bind", file.name, _BOOT_ID], check=True)


def _boot(ledgers: Ledgers, node: Node) -> None:
    ledgers.kill_workers(node)  # one may have been starting during the cut
    actions.boot(ledgers.cluster, node)
    ledgers.without_power.remove(node)


def start_slow_copy(play: Round, ledgers: Ledgers) -> Node:
    """Give a replica an empty disk, and a slow link until the repairs. Check that writes continue, and return it."""
    cluster = play.cluster
    primary = cluster.wait_settled()
    standbys = primary.standby_names()
    node = min(cluster.others(primary), key=lambda replica: replica.name in standbys)
    empty_disk(node)
    cluster.network.limit(cluster.host(node), _COPY_RATE)
    play.repairs.callback(cluster.network.limit, cluster.host(node), None)
    node.start()

    def arriving() -> list[str]:
        return [database for database in sorted(ledgers.open) if any(node.data.glob(f"dbs/{database}/ltx/*.tmp"))]

    # The database of the files may come first, and take longer than any timeout.
    cluster.wait_for(lambda: any(node.data.glob("dbs/*/ltx/*.tmp")) or node.is_ready(), "it copies a database")
    end = now() + _COPY_WATCHED
    while now() < end:
        for database in arriving():
            _check_write(play, ledgers, primary, database)
        time.sleep(0.5)
    return node


def _check_write(play: Round, ledgers: Ledgers, node: Node, database: str) -> None:
    deadline = now() + WRITE_TIMEOUT
    while True:
        call = ledgers.call(ledgers.servers[node], "transfer", database)
        if now() > deadline:
            play.problems.append(f"no write during a copy: {call}")
            return
        if not call.error:
            return
        time.sleep(0.2)
