"""Puts one mistake after another into a copy of the project, and checks that the named test finds it.

Exits with 1 if a fault is missed. The tests need FUSE, and django-tasks-db beside the packages of `tox run`.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.seeded_faults import FAULTS
from tests.seeded_faults.fault import Fault
from tests.seeded_faults.runner import Runner


def choose(words: Sequence[str]) -> dict[int, Fault]:
    """Return the faults that the words name, by number; without words, all. Raise ValueError."""
    numbered = dict(enumerate(FAULTS, start=1))
    chosen = {}
    for word in words:
        named = {number: fault for number, fault in numbered.items() if word in (str(number), fault.name, fault.breaks)}
        if not named:
            raise ValueError(f"There is no fault {word!r}. --list shows them.")
        chosen |= named
    return chosen or numbered


def report(runner: Runner, faults: dict[int, Fault]) -> int:
    """Print each fault with its test, and return the exit code."""
    missed = []
    for number, fault in faults.items():
        verdict = runner.judge(fault)
        print(f"{number:2}. {fault.breaks}: {fault.name}")
        if verdict.problem:
            missed.append(str(number))
            print(f"    MISSED by {fault.test}: {verdict.problem}\n{verdict.output}".rstrip(), flush=True)
        else:
            print(f"    found by {fault.test}", flush=True)
    print(f"Found {len(faults) - len(missed)} of {len(faults)} faults.")
    if missed:
        print(f"Missed: {' '.join(missed)}")
    return 1 if missed else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.seeded_faults", description=__doc__)
    parser.add_argument(
        "words", nargs="*", metavar="NAME|NUMBER", help="Of a fault, or the name of what faults break. Default: all."
    )
    parser.add_argument("--list", action="store_true", help="Only print the faults, each with its test.")
    options = parser.parse_args()
    try:
        faults = choose(options.words)
    except ValueError as error:
        parser.error(str(error))
    if options.list:
        for number, fault in faults.items():
            print(f"{number:2}. {fault.name} (breaks: {fault.breaks})\n    {fault.test}")
        return 0
    with tempfile.TemporaryDirectory() as directory:
        return report(Runner(Path(__file__).parents[2], Path(directory)), faults)


if __name__ == "__main__":
    sys.exit(main())
