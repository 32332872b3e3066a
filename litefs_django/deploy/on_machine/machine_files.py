"""Reads the small files in which a deploy describes this machine and its releases. layout.py has their paths."""

import json
import os
import shlex
from pathlib import Path
from typing import Any

from litefs_django.deploy import layout


def read_text(path: Path) -> str:
    """Return the file's stripped text, or "" if it is missing."""
    try:
        return path.read_text("utf-8").strip()
    except FileNotFoundError:
        return ""


def read_number(path: Path) -> int:
    """Return the number in the file, or 0 if it is missing."""
    return int(read_text(path) or 0)


def read_manifest(release: Path) -> dict[str, Any]:
    """Return the fields of packing/release.py's `Release`. Another version may have written them, without some."""
    return dict(json.loads((release / "release.json").read_bytes()))


def without_site_variables() -> dict[str, str]:
    """Return this process's variables without those of ENV_FILE, as the environment for a release's script `run`.

    litefs_run keeps the variables of the release that has started it. A later release may have removed some of them.
    """
    assignments = shlex.split(read_text(layout.STARTED / "environment"))
    site_names = {assignment.partition("=")[0] for assignment in assignments}
    return {name: value for name, value in os.environ.items() if name not in site_names}
