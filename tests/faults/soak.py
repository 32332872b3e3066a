"""Random faults on real nodes: `tox run -e soak -- [OPTIONS]`; `--help` lists them.

In each round visitors write and read through all nodes during one or two faults. After the repair the round checks how
soon each node works again, that each thread of the applications answers, and the result of each request. Other clients
use registers, whose history Porcupine judges (registers.py). At the end the program prints a table, and exits with 1 if
there was a finding. The same seed repeats the faults, but not their exact timing.

No fault may lose an acknowledged write, unless SYNCHRONOUS_MODE is off (`--asynchronous`).
"""

from __future__ import annotations

import argparse
import math
import os
import random
import re
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import TextIO

from tests.faults.false_health import PATIENCE, watch_health
from tests.faults.faults import KINDS, NOTICED, RESTART, may_lose
from tests.faults.registers import find_not_linearizable
from tests.faults.report import summary, table
from tests.faults.rounds import HOSTS, SETTLING, Round
from tests.support.cluster import Cluster
from tests.support.disks import disk_problem
from tests.support.machine import fuse_problem
from tests.support.network import network_problem
from tests.support.node import Node

PAIRS = 8  # of simultaneous faults, per pass through all kinds
QUIET = 1.5  # seconds of traffic before a fault, and after its repair
LENGTHS = [(0.1, 3.0), (3.0, 12.0), (3.0, 12.0), (PATIENCE + 3, PATIENCE + 10)]  # of a fault, in seconds
SHOWN = 3  # findings of each kind in a round
LINES = 40  # of each node's output with them
HISTORY = Path("build/soak-history.jsonl")


class Soak:
    """Plays rounds of faults. Each finding is followed by a new cluster, so that it does not affect later rounds.

    `history` gets all operations on the registers.
    """

    def __init__(self, seed: int, history: TextIO, *, asgi: bool, is_synchronous: bool, regions: str) -> None:
        self.rounds: list[Round] = []
        self.verdicts: list[bool] = []  # of litefs_status, while writes failed
        self._chance = random.Random(seed)
        self._history = history
        self._asgi = asgi
        self._regions = regions
        self._is_synchronous = is_synchronous
        self._draws = self._draw()

    def run(self, minutes: float, *, stop: bool) -> None:
        """Play rounds for that long, or until the first finding."""
        end = time.monotonic() + 60 * minutes
        is_over = False
        while not is_over:
            with self._start_cluster() as cluster:
                has_findings = False
                while not (has_findings or is_over):
                    has_findings = self._play(cluster)
                    is_over = time.monotonic() > end or (stop and has_findings)

    @contextmanager
    def _start_cluster(self) -> Iterator[Cluster]:
        options = {**HOSTS, "server": "uvicorn" if self._asgi else "gunicorn", "SYNCHRONOUS_MODE": self._is_synchronous}
        with tempfile.TemporaryDirectory(prefix="litefs-soak-") as directory:
            cluster = Cluster(Path(directory), len(self._regions), **options)
            for node in cluster.nodes:
                # Fewer in all than there are visitors, so that waiting requests can block all of them.
                node.server_options = [] if self._asgi else ["--threads=4"]
            cluster.start_services()
            cluster.network.spread(self._regions)
            with cluster:
                yield cluster

    def _draw(self) -> Iterator[list[str]]:
        """Yield the faults of each round: all kinds alone and PAIRS pairs, in random order, repeatedly."""
        kinds = [kind for kind in KINDS if not self._asgi or kind != "kill: worker"]
        while True:
            draws = [[kind] for kind in kinds]
            while len(draws) < len(kinds) + PAIRS:
                pair = self._chance.sample([kind for kind in kinds if kind != RESTART], 2)
                if pair[0].partition(":")[0] != pair[1].partition(":")[0]:
                    draws.append(pair)
            self._chance.shuffle(draws)
            yield from draws

    def _play(self, cluster: Cluster) -> bool:
        """Play one round. Returns True if there was a finding."""
        kinds = next(self._draws)
        length = self._chance.uniform(*self._chance.choice(LENGTHS))
        if "disk: hangs" in kinds:
            length += self._chance.choice([0, NOTICED])
        self.rounds.append(play := Round(cluster, kinds[0] if len(kinds) == 1 else "two at once", self._chance))
        play.name = f"round{len(self.rounds)}"
        # Without the primary and its standby, the others wait for one of them.
        play.needs_ended = len(kinds) > 1
        log_sizes = {node: node.log.stat().st_size for node in cluster.nodes}
        # Open transactions block the registers, so every other round has none.
        open_for = (QUIET + length) * (len(self.rounds) % 2)
        try:
            with play.playing(visitors=18, clients=6, pause=0.1, quiet=QUIET, open_for=open_for):
                play.in_thread(partial(watch_health, play, self.verdicts))
                self._cause(play, kinds, length)
        except AssertionError as error:
            play.problems.append(f"not repaired: {str(error).splitlines()[0]}")
        play.problems += [f"slow to settle: {seconds:.1f} s" for seconds in play.settling if seconds > SETTLING]
        self._history.write(play.history)
        self._tell(play, log_sizes)
        return bool(play.problems)

    def _cause(self, play: Round, kinds: Sequence[str], length: float) -> None:
        replicas = self._chance.sample(play.cluster.others(play.primary), 2)
        faults = dict(zip(kinds, [play.primary, *replicas] if self._chance.random() < 0.7 else replicas, strict=False))
        roles = {node: "primary" if node is play.primary else "replica" for node in faults.values()}
        places = " and ".join(f"{kind} ({node.name}, {roles[node]})" for kind, node in faults.items())
        print(f"{len(self.rounds)}. {places}, {length:.1f} s", flush=True)
        for kind, node in faults.items():
            play.may_lose |= not self._is_synchronous and may_lose(kind, is_primary=node is play.primary)
            KINDS[kind](play, node)
        time.sleep(length)

    def _tell(self, found: Round, log_sizes: Mapping[Node, int]) -> None:
        """Print the round's figures, and its findings with the nodes' output."""
        settling, load = max(found.settling, default=math.nan), os.getloadavg()[0]
        figures = f"{len(found.visits)} requests, {len(found.lost)} lost, settled after {settling:.1f} s"
        print(f"   {figures}; the machine's load is {load:.1f}", flush=True)
        if not found.problems:
            return
        print(f"   FOUND {summary(found.problems)}")
        # Findings of one kind mostly have the same cause.
        for _, alike in groupby(found.problems, key=lambda finding: finding.partition(":")[0]):
            print(*list(alike)[:SHOWN], sep="\n")
        for node, size in log_sizes.items():
            lines = node.log.read_bytes()[size:].decode(errors="replace").splitlines()
            print(f"--- {node.name}", *_distinct(lines)[:LINES], sep="\n", flush=True)


def _distinct(lines: Sequence[str]) -> list[str]:
    """Merge lines that differ only in numbers, and drop the frames of other packages from tracebacks."""
    found: dict[str, tuple[int, str]] = {}
    for line in lines:
        if line.startswith("  ") and "/litefs_django/" not in line:
            continue
        text = re.sub(r"[0-9A-F]*[0-9][0-9A-F]*", "0", line)
        count, first = found.get(text, (0, line))
        found[text] = count + 1, first
    return [line if count == 1 else f"{count} x {line}" for count, line in found.values()]


def isolate() -> None:
    """Restart this program in namespaces whose processes and mounts end with it, even after SIGKILL."""
    variable = "LITEFS_SOAK_ISOLATED"
    if variable not in os.environ:
        os.environ[variable] = "1"
        # The shell is process 1, and reaps the orphans of killed nodes.
        shell = ["sh", "-c", '"$@"; exit $?', "sh"]
        arguments = [*shell, sys.executable, "-m", "tests.faults.soak", *sys.argv[1:]]
        os.execvp("unshare", ["unshare", "--mount", "--pid", "--mount-proc", "--kill-child", *arguments])


def main() -> int | str:
    parser = argparse.ArgumentParser(description="Test real nodes with random faults.")
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument(
        "--asgi", action=argparse.BooleanOptionalAction, help="use uvicorn, or gunicorn (default: random)"
    )
    parser.add_argument("--asynchronous", action="store_true", help="turn SYNCHRONOUS_MODE off: faults may lose writes")
    parser.add_argument("--regions", default="AAA", help="a node for each letter: B is 30 ms from A, and 90 ms from C")
    parser.add_argument("--stop", action="store_true", help="stop at the first finding")
    options = parser.parse_args()
    if problem := fuse_problem() or network_problem() or disk_problem():
        return problem
    isolate()
    asgi = random.Random(options.seed).random() < 0.5 if options.asgi is None else options.asgi
    print(f"--seed {options.seed}, {'uvicorn' if asgi else 'gunicorn'}", flush=True)
    HISTORY.parent.mkdir(exist_ok=True)
    with HISTORY.open("w") as history:
        soak = Soak(options.seed, history, asgi=asgi, is_synchronous=not options.asynchronous, regions=options.regions)
        try:
            soak.run(options.minutes, stop=options.stop)
        finally:
            print(f"\n--seed {options.seed}\n\n{table(soak.rounds)}", flush=True)
    print(f"After {PATIENCE:g} s without a write, {sum(soak.verdicts)} of {len(soak.verdicts)} statuses were healthy.")
    find_not_linearizable(HISTORY.read_text())  # prints a summary
    return int(any(found.problems for found in soak.rounds))


if __name__ == "__main__":
    sys.exit(main())
