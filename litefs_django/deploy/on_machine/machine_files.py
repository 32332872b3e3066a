"""Reads the small files in which a deploy describes this machine and its releases. layout.py has their paths."""

import json
from pathlib import Path
from typing import Any

from litefs_django.deploy.this_site import here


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


def read_variables() -> str:
    """Return the script with the site's variables, without the serial in its first line."""
    return read_text(here.ENVIRONMENT).partition("\n")[2]
