"""Times deploys of a change in the code, with this version and with 5aab46b. They take turns, on three machines each.

Run it as root, after `tox run -e deploy --notest`: .tox/deploy/bin/python -m tests.benchmarks.deploys
"""

from __future__ import annotations

import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from tests.cluster.deploy.machines import Machines, debian_mirror, fill_with_wheels, image
from tests.cluster.deploy.project import DOMAIN, Project, start_pebble
from tests.released import THIRD, unpack

ROUNDS = 3


def new_project(stack: ExitStack) -> Project:
    debs = debian_mirror("site", "caddy", "ca-certificates", "curl", "fuse3", "nftables", "python3-venv", debian=13)
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
    machines = stack.enter_context(Machines(directory, debs, image(13)))
    fill_with_wheels(machines.wheels, "django~=5.2.0", "gunicorn", debian=13)
    machines.set_hosts({DOMAIN: [1, 2, 3]})
    start_pebble(machines)
    project = Project(machines)
    project.create()
    machines.boot(1, 2, 3)
    return project


def seconds(project: Project, *arguments: str) -> float:
    project.next_release()
    began = time.monotonic()
    project.deploy(*arguments)
    return time.monotonic() - began


def main() -> None:
    with ExitStack() as stack:
        old, new = new_project(stack), new_project(stack)
        old.variables = {"PYTHONPATH": str(unpack(THIRD, old.machines.directory / "released"))}
        arguments = (DOMAIN, *(f"root@10.0.0.{number}" for number in (1, 2, 3)), "--no-copy-data")
        first = [seconds(each, *arguments) for each in (old, new)]
        rounds = [[seconds(each) for each in (old, new)] for _ in range(ROUNDS)]
    for name, (before, now) in {"first": first, "later": [median(each) for each in zip(*rounds, strict=True)]}.items():
        print(f"{name} deploy: {before:.1f} s with {THIRD}, {now:.1f} s now, ratio {now / before:.2f} (at most 1.1)")


if __name__ == "__main__":
    main()
