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
from contextlib import ExitStack, contextmanager
from itertools import groupby
from pathlib import Path
from typing import TextIO

from tests.cluster.raft.clock import Clocks
from tests.cluster.raft.cluster import RaftCluster, query, tags
from tests.cluster.raft.consistency import SETTLING, Disturbance, find_wrong
from tests.cluster.raft.faults import ENDING, HANGING_DISK, KINDS, NOTICED, RESTART, SLOW, Faults, may_lose
from tests.cluster.raft.history import REPLICATION
from tests.cluster.raft.network import network_problem
from tests.cluster.raft.recovery import ask_threads, recover
from tests.cluster.raft.registers import Registers, find_not_linearizable, to_lines
from tests.cluster.raft.report import Round, summary, table
from tests.cluster.raft.visitors import Traffic
from tests.cluster.raft.writers import now
from tests.cluster.run.nodes import SupervisedNode
from tests.disks import disk_problem, loop_disk
from tests.machine import fuse_problem, litefs, wait_until

PAIRS = 8  # of simultaneous faults, per pass through all kinds
DISK = 128  # megabytes of each DATA_PATH
QUIET = 1.5  # seconds of traffic before a fault, and after its repair
LENGTHS = [(0.1, 3.0), (3.0, 12.0), (3.0, 12.0)]  # of a fault, in seconds; most are longer than a lease
SHOWN = 3  # findings of each kind in a round
LINES = 40  # of each node's output with them
HISTORY = Path("build/soak-history.jsonl")


class Soak:
    """Plays rounds of faults. Each finding is followed by a new cluster, so that it does not affect later rounds.

    `history` gets all operations on the registers.
    """

    def __init__(self, seed: int, history: TextIO, *, asgi: bool, is_synchronous: bool, regions: str) -> None:
        self.rounds: list[Round] = []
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
            with self._start_cluster():
                has_findings = False
                while not (has_findings or is_over):
                    has_findings = self._play()
                    is_over = time.monotonic() > end or (stop and has_findings)

    @contextmanager
    def _start_cluster(self) -> Iterator[None]:
        with tempfile.TemporaryDirectory(prefix="litefs-soak-") as directory, ExitStack() as stack:
            settings = {"FORWARDING_TIMEOUT": 20, "SYNCHRONOUS_MODE": self._is_synchronous}
            self._cluster = RaftCluster(
                len(self._regions), Path(directory), litefs(), asgi=self._asgi, regions=self._regions, **settings
            )
            for node in self._cluster.nodes:
                stack.enter_context(loop_disk(node.data, DISK))
            self._faults = Faults(self._cluster, Clocks(self._cluster.nodes, Path(directory)), self._chance)
            stack.enter_context(self._cluster)
            self._cluster.finish()
            self._rows: list[str] = []  # of all earlier rounds
            yield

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

    def _play(self) -> bool:
        """Play one round. Returns True if there was a finding."""
        kinds = next(self._draws)
        length = self._chance.uniform(*self._chance.choice(LENGTHS))
        on_primary, replicas = self._chance.random() < 0.7, self._chance.sample(range(len(self._regions) - 1), 2)
        self.rounds.append(found := Round(kinds[0] if len(kinds) == 1 else "two at once"))
        output = {node.name: (node.lines, len(node.lines)) for node in self._cluster.nodes}
        try:
            primary = self._primary()
            others = [node for node in self._cluster.nodes if node is not primary]
            nodes = [*([primary] if on_primary else []), *(others[number] for number in replicas)]
            faults = dict(zip(kinds, nodes, strict=False))
            roles = {node: "primary" if node is primary else "replica" for node in nodes}
            places = " and ".join(f"{kind} ({node.name}, {roles[node]})" for kind, node in faults.items())
            print(f"{len(self.rounds)}. {places}, {length:.1f} s", flush=True)
            self._judge(found, self._disturb(found, faults, primary, length))
        except AssertionError as error:
            found.findings.append(f"not repaired: {str(error).splitlines()[0]}")
        finally:
            self._tell(found, output)
        return bool(found.findings)

    def _primary(self) -> SupervisedNode:
        wait_until(self._cluster.mounted_primary, "a node is the primary", context=self._cluster.output)
        primary = self._cluster.mounted_primary()
        assert primary is not None, "The primary has changed without a fault"
        return primary

    def _disturb(
        self, found: Round, faults: Mapping[str, SupervisedNode], primary: SupervisedNode, length: float
    ) -> Disturbance:
        """Cause the faults under traffic, repair them, and wait until all nodes work again."""
        name = f"round{len(self.rounds)}"
        # Open transactions block the registers, so every other round has none.
        calm_after = now() + (QUIET + length) * (len(self.rounds) % 2)
        with Traffic(self._cluster, name, found.visits, calm_after), Registers(self._cluster, name) as registers:
            time.sleep(QUIET)
            began = now()
            with ExitStack() as repairs:
                for kind, node in faults.items():
                    self._faults.begin(kind, node, repairs)
                time.sleep(length)
            healed = now()
            if faults.get("pause: machine") is primary:
                # Its clock has just jumped forward. If it is still the primary, that can end its lease.
                time.sleep(self._cluster.ttl / 2)
            ended = [node for kind, node in faults.items() if kind in ENDING]
            # Without the primary and its standby, the others wait for one of them.
            self._recover(found, self._cluster.nodes if RESTART in faults else ended, needs_ended=len(faults) > 1)
            settled = now()
            print(f"   from {began:.2f} to {healed:.2f}, settled at {settled:.2f}", flush=True)
            time.sleep(QUIET)
        self._judge_registers(found, registers)
        found.findings += ask_threads(self._cluster, f"{name}-threads", found.visits)
        after = self._cluster.ttl + REPLICATION
        # On a slow network, the primary can lose its role at any time.
        until = (healed if SLOW in faults else began + NOTICED * (HANGING_DISK in faults)) + after
        losses = [(began, until), (healed, healed + after)]
        is_lossy = any(may_lose(kind, is_primary=node is primary) for kind, node in faults.items())
        moments = [(began, until), (healed, settled)]
        return Disturbance(began, settled, losses if is_lossy and not self._is_synchronous else [], moments)

    def _judge_registers(self, found: Round, registers: Registers) -> None:
        history = to_lines(registers.operations)
        self._history.write(history)
        wrong = find_not_linearizable(history)
        if self._is_synchronous:
            found.findings += wrong
        elif wrong:
            print("   lost writes:", *wrong, sep="\n")

    def _recover(self, found: Round, ended: Sequence[SupervisedNode], *, needs_ended: bool) -> None:
        """Start these nodes again, and wait until every node works."""
        name = f"round{len(self.rounds)}-recovery"
        for recovery in recover(self._cluster, ended, name, found.visits, needs_ended=needs_ended):
            if recovery.start is not None:
                found.starts.append(recovery.start)
            if recovery.settling is not None:
                found.settling.append(recovery.settling)
            if recovery.settling is None or recovery.settling > SETTLING:
                found.findings.append(f"slow to settle: {recovery}")

    def _judge(self, found: Round, disturbance: Disturbance) -> None:
        """Compare the nodes with each other, and the rows with the responses."""
        wait_until(self._cluster.are_equal, "all nodes are equal", context=self._cluster.output)
        rows, *others = [tags(node) for node in self._cluster.nodes]
        if any(other != rows for other in others):
            found.findings.append("nodes differ")
        if rows[: len(self._rows)] != self._rows:
            found.findings.append("rows of earlier rounds have changed")
        new = [name for name in rows[len(self._rows) :] if name.startswith(f"round{len(self.rounds)}-")]
        self._rows = rows
        if self._is_synchronous:
            found.findings += [f"lost: {name}" for name in sorted(set(self._faults.acknowledged).difference(rows))]
        counters = dict(query(self._cluster.nodes[0], "SELECT name, value FROM cluster_counter"))
        wrong, found.lost = find_wrong(found.visits, new, counters, disturbance)
        found.findings += wrong

    def _tell(self, found: Round, output: Mapping[str, tuple[list[str], int]]) -> None:
        """Print the round's figures, and its findings with the nodes' output."""
        settling, load = max(found.settling, default=math.nan), os.getloadavg()[0]
        figures = f"{len(found.visits)} requests, {len(found.lost)} lost, settled after {settling:.1f} s"
        print(f"   {figures}; the machine's load is {load:.1f}", flush=True)
        if not found.findings:
            return
        print(f"   FOUND {summary(found.findings)}")
        # Findings of one kind mostly have the same cause.
        for _, alike in groupby(found.findings, key=lambda finding: finding.partition(":")[0]):
            print(*list(alike)[:SHOWN], sep="\n")
        for node in self._cluster.nodes:
            lines, mark = output[node.name]
            lines = lines[mark:] + ([] if node.lines is lines else node.lines)
            print(f"--- {node.name}", *_distinct(lines)[:LINES], sep="\n", flush=True)


def _distinct(lines: Sequence[str]) -> list[str]:
    """Merge lines that differ only in numbers, and drop the frames of other packages from tracebacks."""
    found: dict[str, tuple[int, str]] = {}
    for line in lines:
        if line.startswith("app |   ") and "/litefs_django/" not in line:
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
        arguments = [*shell, sys.executable, "-m", "tests.cluster.raft.soak", *sys.argv[1:]]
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
    find_not_linearizable(HISTORY.read_text())  # prints a summary
    return int(any(found.findings for found in soak.rounds))


if __name__ == "__main__":
    sys.exit(main())
