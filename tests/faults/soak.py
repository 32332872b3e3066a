"""Random faults on real nodes: `tox run -e soak -- [OPTIONS]`; `--help` lists them.

README.md describes the rounds and their checks. `soaking/plans.py` draws each round, and `soaking/planned_round.py`
plays it. At the end the program prints a table, and exits with 1 if there was a finding. The same seed repeats the
plans, but not their exact timing.

No fault may lose an acknowledged write, unless SYNCHRONOUS_MODE is off (`--asynchronous`).
"""

import argparse
import math
import os
import random
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import groupby, islice
from pathlib import Path
from typing import TextIO

from tests.faults.false_health import WRITE_TIMEOUT
from tests.faults.registers import find_not_linearizable
from tests.faults.report import summary, table
from tests.faults.soaking.audit import check_restore, check_restored_files
from tests.faults.soaking.ledgers import SIZES, Ledgers
from tests.faults.soaking.planned_round import PlannedRound
from tests.faults.soaking.plans import OPTIONAL, SLOW_COPY, draw_plans
from tests.support.cluster import Cluster
from tests.support.disks import disk_problem
from tests.support.machine import aborting_mounts_every, fuse_problem
from tests.support.messages import OUTCOME_UNKNOWN
from tests.support.network import network_problem
from tests.support.node import Node

SHOWN = 3  # findings of each kind in a round
LINES = 40  # of each node's output with them
ROUNDS = 40  # on one cluster at most, because its backup grows
DISK = 2000  # megabytes of each node
HANGING = 600.0  # seconds after which a round must be waiting for a LiteFS that has deadlocked


class Soak:
    """Plays rounds. Each finding is followed by a new cluster, so that it does not affect later rounds.

    `options` are those of the command line. `history` gets all operations on the registers.
    """

    def __init__(self, options: argparse.Namespace, history: TextIO) -> None:
        self.rounds: list[PlannedRound] = []
        self._options = options
        self._history = history
        self._began = time.monotonic()
        self._end: float = self._began + 60 * options.minutes
        # Beside a witness, a slow copy would leave no standby for the rest of the round.
        without = [*options.without, SLOW_COPY] if options.witnesses else options.without
        plans = draw_plans(options.seed, asgi=options.asgi, without=without)
        self._plans = islice(plans, options.first - 1, None)

    def run(self) -> None:
        while not self._is_over():
            with self._start_cluster() as ledgers:
                for number in range(1, ROUNDS + 1):
                    if not self._play(ledgers, is_last=number == ROUNDS):
                        break

    def _is_over(self) -> bool:
        if not self.rounds:
            return False
        if self._options.stop and self.rounds[-1].problems:
            return True
        return len(self.rounds) == self._options.rounds or time.monotonic() > self._end

    @contextmanager
    def _start_cluster(self) -> Iterator[Ledgers]:
        options = self._options
        with tempfile.TemporaryDirectory(prefix="litefs-soak-") as directory:
            backup = Path(directory, "backup")
            backup.mkdir()
            cluster = Cluster(
                Path(directory),
                len(options.regions),
                witnesses=options.witnesses,
                server="uvicorn" if options.asgi else "gunicorn",
                # Fewer in all than there are visitors, so that waiting requests can block all of them.
                server_options=[] if options.asgi else ["--threads=7"],
                django={"ROOT_URLCONF": "tests.support.project.ledger_views"},
                SYNCHRONOUS_MODE=not options.asynchronous,
                BACKUP=backup.as_uri(),
                READS=["*"] if options.reads else [],
                # Some visitors write with GET. In READS, such a view could start twice.
                WRITES=["/visit/*"] if options.reads else [],
                network=True,
                clocks=True,
                disks=DISK,
                shares_media=True,
            )
            cluster.start_services()
            cluster.network.spread(options.regions)
            with closing(Ledgers(cluster)) as ledgers, cluster:
                for database in SIZES:
                    call = ledgers.create(cluster.primary, database)
                    assert not call.error, f"{call}\n{cluster.output()}"
                cluster.wait_equal(*SIZES)
                yield ledgers

    def _play(self, ledgers: Ledgers, *, is_last: bool) -> bool:
        """Play one round, and restore the backup after a cluster's last. Return True if the cluster plays another."""
        play = PlannedRound(ledgers, next(self._plans))
        self.rounds.append(play)
        print(play.plan, flush=True)
        log_sizes = {node: node.log.stat().st_size for node in play.cluster.nodes}
        with aborting_mounts_every(HANGING, play.cluster.directory):
            play.play()
            is_last = is_last or self._is_over()
            if is_last and not play.problems:
                print("   restoring the backup", flush=True)
                with play.reporting("not restored"):
                    play.problems.extend(check_restore(ledgers))
                    play.problems.extend(check_restored_files(ledgers, play.file_owners))
        self._history.write(play.history)
        settling = max(play.settling, default=math.nan)
        files = sum(use.version is not None for owner in play.file_owners for use in owner.uses)
        figures = f"{len(play.visits)} requests, {len(play.lost)} lost, {files} uses of files"
        figures += f", {len(play.calls())} calls of the service"
        lines = [line for node, size in log_sizes.items() for line in _lines_after(node, size)]
        waiting = sum("waits for its outcome" in line for line in lines)
        unknown = sum(OUTCOME_UNKNOWN in line and "CommitOutcomeUnknown" not in line for line in lines)
        figures += f", {waiting} commits waited for their outcome, {unknown} unknown"
        figures += f", settled after {settling:.1f} s"
        figures += f", longest pause {play.longest_pause:.1f} s"
        print(f"   {figures}; the machine's load is {os.getloadavg()[0]:.1f}", flush=True)
        if play.problems:
            self._tell(play, log_sizes)
        return not (is_last or play.problems)

    def _tell(self, found: PlannedRound, log_sizes: Mapping[Node, int]) -> None:
        """Print the round's findings with the nodes' output."""
        place = f"--seed {found.plan.seed}, round {found.plan.number}, after {time.monotonic() - self._began:.0f} s"
        print(f"   FOUND {summary(found.problems)} ({place}); logs in {self._keep_logs(found)}")
        # Findings of one kind mostly have the same cause.
        for _, alike in groupby(sorted(found.problems, key=_kind), key=_kind):
            print(*list(alike)[:SHOWN], sep="\n")
        for node, size in log_sizes.items():
            print(f"--- {node.name}", *_distinct(_lines_after(node, size))[:LINES], sep="\n", flush=True)

    def _keep_logs(self, found: PlannedRound) -> Path:
        prefix = f"soak-seed{found.plan.seed}-{found.name}-"
        directory = Path(tempfile.mkdtemp(prefix=prefix, dir=self._options.output))
        for node in found.cluster.nodes:
            shutil.copy(node.log, directory)
        records: dict[str, Sequence[object]] = {
            "findings": [found.plan, *found.problems],
            "visits": found.visits,
            "calls": found.ledgers.calls,
            "files": [use for owner in found.file_owners for use in owner.uses],
        }
        for name, lines in records.items():
            (directory / f"{name}.txt").write_text("".join(f"{line}\n" for line in lines))
        return directory


def _lines_after(node: Node, size: int) -> list[str]:
    return node.log.read_bytes()[size:].decode(errors="replace").splitlines()


def _kind(finding: str) -> str:
    return finding.partition(":")[0]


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
    parser.add_argument("--reads", action="store_true", help="let replicas run all pages, with READS")
    parser.add_argument("--asynchronous", action="store_true", help="turn SYNCHRONOUS_MODE off: faults may lose writes")
    parser.add_argument("--regions", default="AAA", help="a node for each letter: B is 30 ms from A, and 90 ms from C")
    parser.add_argument("--witnesses", type=int, default=0, help="so many of the nodes have no data")
    parser.add_argument("--stop", action="store_true", help="stop at the first finding")
    parser.add_argument("--first", type=int, default=1, help="begin with this round of the seed")
    parser.add_argument("--rounds", type=int, help="stop after so many rounds")
    parser.add_argument("--without", nargs="+", default=[], choices=OPTIONAL, help="leave these out of all rounds")
    parser.add_argument("--output", type=Path, default=Path("build"), help="the directory for the history and logs")
    options = parser.parse_args()
    if problem := fuse_problem() or network_problem() or disk_problem():
        return problem
    isolate()
    if options.asgi is None:
        options.asgi = random.Random(options.seed).random() < 0.5
    print(f"--seed {options.seed}, {'uvicorn' if options.asgi else 'gunicorn'}", flush=True)
    options.output.mkdir(parents=True, exist_ok=True)
    history_path = options.output / "soak-history.jsonl"
    with history_path.open("w") as history:
        soak = Soak(options, history)
        try:
            soak.run()
        finally:
            print(f"\n--seed {options.seed}\n\n{table(soak.rounds)}", flush=True)
    verdicts = [verdict for play in soak.rounds for verdict in play.verdicts]
    print(f"After {WRITE_TIMEOUT:g} s without a write, {sum(verdicts)} of {len(verdicts)} statuses were healthy.")
    find_not_linearizable(history_path.read_text())  # prints a summary
    return int(any(found.problems for found in soak.rounds))


if __name__ == "__main__":
    sys.exit(main())
