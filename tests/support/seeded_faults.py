"""Puts one mistake after another into a copy of the project, and shows which test of CI finds it.

    python -m tests.support.seeded_faults [NUMBER ...]

Exits with 1 if a mistake is not found. To save time, only the test files that a mistake names are run.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.support.machine import ROOT


class Fault(NamedTuple):
    name: str
    right: str  # occurs once in the package
    wrong: str
    tests: str  # the ends of paths, without "test_" and ".py"


FAULTS = [
    Fault(
        "a commit does not wait for the standby",
        "if self.confirmation.pending is not earlier:",
        "if False:",
        "commit_wait",
    ),
    Fault("a commit needs no new TXID", "if before is None or txid != before.txid:", "if True:", "ignored_commits"),
    Fault(
        "an interrupted cleanup is not repeated",
        "except BaseException:\n        cleanup()\n",
        "except BaseException:\n",
        "interrupts",
    ),
    Fault(
        "COMMIT does not take the commit lock",
        "lambda: self.locks.take_commit_lock(role.is_unusable)",
        "lambda: False",
        "backend/primary",
    ),
    Fault(
        "the role is not checked after a commit",
        'if current is not Role.PRIMARY:\n            what = "this node lost',
        'if False:\n            what = "this node lost',
        "backend/failures",
    ),
    Fault(
        "a statement in a group may violate a foreign key",
        "if self._probe() == self._usual_comparisons:",
        "if True:",
        "groups",
    ),
    Fault(
        "a group keeps a statement that has failed",
        'self._connection.execute("ROLLBACK TO statement")',
        "pass",
        "groups",
    ),
    Fault("a group does not wait for the standby", "statement.outcome.wait_for_standby()", "pass", "groups"),
    Fault(
        "a group mixes files",
        "(os.getpid(), database_file.alias, database_file.path, *options.items(), *pragmas)",
        "pragmas[-1]",
        "random_groups",
    ),
    Fault("a group's changes are not counted", "self.offset += total_changes", "pass", "random_groups"),
    Fault("a replica opens its database for writing", '"rw" if is_primary else "ro"', '"rw"', "backend/replica"),
    Fault(
        "the commit of a killed writer is not repaired",
        "lambda: self.wal_index.repair(max(0.0, timeout - waited))",
        "lambda: None",
        "kill_points",
    ),
    Fault(
        "a query does not wait for what it has read",
        "connection.saved_reads.wait(None if connection.in_transaction else self.end_read)",
        "pass",
        "unconfirmed_reads",
    ),
    Fault("a guessed TXID needs no proof", "if _matches.get(file.path) == match:", "if True:", "guessed_txids"),
    Fault(
        "read-your-writes compares the wrong way",
        "current is not None and current < txid",
        "current is not None and current > txid",
        "read_your_writes",
    ),
    Fault(
        "the signature of a forwarded request is not checked",
        "hmac.compare_digest(mac, _mac(key, payload, parts))",
        "True",
        "signing",
    ),
    Fault(
        "an unanswered write is sent again",
        "if not self.original.may_repeat or may_still_run:",
        "if may_still_run:",
        "forwarding/errors",
    ),
    Fault("an unanswered page is sent again", "if not self.route.is_page_in_reads:", "if False:", "repeating"),
    Fault(
        "a node without a primary runs any page",
        "return route.is_page_in_reads and routing",
        "return not route.is_write and routing",
        "replicas",
    ),
    Fault(
        "a switchover does not wait for running forms",
        "            self._let_views_finish(gate)\n",
        "",
        "defaults",
    ),
    Fault(
        "a switchover does not block commits",
        "        self._block_commits(gate)\n        self._wait_until_caught_up()",
        "        self._wait_until_caught_up()",
        "switchover",
    ),
    Fault(
        "a switchover does not wait for the last transactions",
        "        self._block_commits(gate)\n        self._wait_until_caught_up()",
        "        self._block_commits(gate)",
        "switchover",
    ),
    Fault(
        "a node with old data may become the primary",
        "if record.allows(name, self.positions, received):",
        "if True:",
        "candidacy lease in_sync",
    ),
    Fault(
        "a primary without a lease is not stopped",
        "        if not is_replica:\n            logger.error(",
        "        if is_replica:\n            logger.error(",
        "fence",
    ),
    Fault(
        "a restore does not compare the checksum",
        "if checksum != plan.end.after:",
        "if False:",
        "moments commands",
    ),
    Fault("two migrations may run at once", "if not lock.acquire(timeout=0):", "if False:", "migrate"),
    Fault(
        "a standby confirms what is not on its disk",
        "applied = self._wait_for_litefs(batch.positions, stream)",
        "applied = batch.positions",
        "receipts",
    ),
    Fault("a lease expires without a margin", "return self.ttl + self.margin", "return self.ttl", "timing"),
    Fault(
        "a lease that was renewed expires",
        "if state.lease is None or command.renewals != state.lease.renewals:",
        "if state.lease is None:",
        "state",
    ),
    Fault(
        "the data changes while other machines are not pinned",
        "cluster.each(lambda machine: _pin(machine, primary, links), others, may_die=True)",
        "pass",
        "model/interruptions",
    ),
    Fault(
        "a release counts as good without having served",
        "(last.has_good_target or self._serves(last.target))",
        "True",
        "model/interruptions",
    ),
    Fault(
        "a deploy does not ask about half-changed data",
        "last.changes_data and is_any_pinned(cluster) and not self.is_switched",
        "False",
        "model/interruptions",
    ),
    Fault(
        "the last DNS record is removed",
        " if record.type in serving or _main_type(verdicts) in serving",
        "",
        "records/plan",
    ),
    Fault(
        "an action ignores --dry-run",
        "if is_given and option not in",
        "if False and option not in",
        "commands/arguments",
    ),
]


def first_failure(fault: Fault, project: Path) -> str | None:
    """Return the first test that fails with this mistake."""
    sources = [path for path in project.glob("litefs_django/**/*.py") if fault.right in path.read_text()]
    if len(sources) != 1:
        sys.exit(f"{len(sources)} files contain {fault.right!r}. Correct the fault {fault.name!r}.")
    sources[0].write_text(sources[0].read_text().replace(fault.right, fault.wrong))
    ends = [Path(name).with_name(f"test_{Path(name).name}.py") for name in fault.tests.split()]
    folders = [project / "tests" / name for name in ("unit", "mount", "cluster")]
    files = [str(file) for folder in folders for end in ends for file in folder.glob(f"**/{end}")]
    if not files:
        sys.exit(f"No file matches {fault.tests!r}. Correct the fault {fault.name!r}.")
    command = [sys.executable, "-m", "pytest", "-x", "-rf", "-m", "not exhaustive", *files]
    environment = os.environ | {"PYTHONPATH": str(project)}
    output = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False).stdout
    failed = re.search(r"^FAILED (.*?)(?: - .*)?$", output, re.MULTILINE)
    return failed[1] if failed else None


def main(numbers: list[int]) -> int:
    missed = 0
    for number in numbers or range(1, len(FAULTS) + 1):
        with tempfile.TemporaryDirectory() as directory:
            project = Path(shutil.copytree(ROOT, Path(directory, "project"), ignore=shutil.ignore_patterns(".*")))
            test = first_failure(FAULTS[number - 1], project)
        if test is None:
            missed += 1
        sys.stdout.write(f"{number:2}. {FAULTS[number - 1].name}: {test or 'NOT FOUND'}\n")
        sys.stdout.flush()
    return min(missed, 1)


if __name__ == "__main__":
    sys.exit(main([int(number) for number in sys.argv[1:]]))
