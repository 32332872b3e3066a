"""The reason why a machine's litefs_run has failed last, as supervisor/last_failure.py has stored it."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from litefs_django.deploy.errors import Unreachable
from litefs_django.deploy.machines.machine import Machine, names

_MAX_SIZE = 10_000  # bytes


class Failure(NamedTuple):
    time: int
    reason: str  # indented lines


def read_failure(machine: Machine) -> Failure | None:
    """Return None if the node has run well since, or if the machine does not answer."""
    try:
        # The site's user can replace the file by a link or a pipe.
        call = ("as_site", "timeout", "3", "head", "-c", str(_MAX_SIZE), str(machine.layout.LAST_FAILURE))
        text = machine.call(*call, may_fail=True).decode(errors="replace")
    except Unreachable:  # the caller has another problem to report
        return None
    found = re.fullmatch(r"([0-9]{1,10})\n(.+)", text.strip(), re.DOTALL)
    if found is None:
        return None
    return Failure(int(found[1]), "\n".join(f"    {_printable(line)}" for line in found[2].splitlines()))


def describe_failures(machines: Iterable[Machine]) -> str:
    """Return the reasons of these machines, equal ones only once; "" if none has failed."""
    failed: dict[str, list[Machine]] = {}
    for machine in machines:
        if failure := read_failure(machine):
            failed.setdefault(failure.reason, []).append(machine)
    return "\n".join(f"The site has failed on {names(group)}:\n{reason}" for reason, group in failed.items())


def _printable(line: str) -> str:
    """Replace the characters that would control the owner's terminal."""
    return "".join(character if character.isprintable() else " " for character in line)
