"""The environment for the processes of a release, which may be later than the one that litefs_run runs."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress

from litefs_django.deploy import layout


def without_site_variables() -> dict[str, str]:
    """Return this process's variables without those of ENV_FILE. The script `run` adds those of its own release."""
    variables = dict(os.environ)
    variables.pop("PYTHONPATH", None)  # the `run` of format version 3 keeps it, and would import another release's code
    with suppress(FileNotFoundError):
        for word in shlex.split((layout.STARTED / "environment").read_text("utf-8")):
            variables.pop(word.partition("=")[0], None)
    return variables
