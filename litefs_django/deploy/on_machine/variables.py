"""The environment for the processes of a release, which may be later than the one that litefs_run runs."""

from __future__ import annotations

import os
import shlex

from litefs_django.deploy import layout


def without_site_variables() -> dict[str, str]:
    """Return this process's variables without those of ENV_FILE. The script `run` adds those of its own release."""
    variables = dict(os.environ)
    try:
        assignments = (layout.STARTED / "environment").read_text("utf-8")
    except FileNotFoundError:
        return variables
    for assignment in shlex.split(assignments):
        name, _, _ = assignment.partition("=")
        variables.pop(name, None)
    return variables
