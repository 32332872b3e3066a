"""A story is a test whose steps share their booted machines. Each step begins where the last one has ended."""

import time
from collections.abc import Callable

from tests.system.deploy.machines import Machines
from tests.system.deploy.project import Project

type Step = Callable[[Project, Machines], object]


def tell(project: Project, *steps: Step) -> None:
    """Take these steps, until one fails. Its error names it."""
    for step in steps:
        began = time.monotonic()
        print(f"=== {step.__name__}", flush=True)
        try:
            step(project, project.machines)
        except BaseException as error:
            error.add_note(f"The story has failed in the step {step.__name__}.")
            raise
        print(f"=== {step.__name__} took {time.monotonic() - began:.0f} s\n", flush=True)
