"""Mounts the shared directories that a release adds, while litefs_run still has the settings of an earlier one."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from litefs_django._litefs.config.directories import real_shared_path
from litefs_django._litefs.peers.control import ask
from litefs_django.deploy import layout

_TIMEOUT = 90.0  # seconds; the supervisor gives up earlier


def mount_shared(release: Path, run_path: Path, *, is_trial: bool = False) -> None:
    """Return when the release's directories work. Raise SupervisorError.

    A trial leaves out those that the running release keeps on this machine, because the deploy may still fail.
    """
    shared = _read_manifest(release).get("shared", {})  # machine format 10 lacks the key
    if is_trial and os.path.exists(layout.CURRENT):
        kept = _read_manifest(layout.CURRENT).get("directories", ())
        shared = {name: path for name, path in shared.items() if not any(_overlap(path, each) for each in kept)}
    if shared:
        # The owner may have moved a directory to another disk.
        paths = {name: os.fspath(real_shared_path(layout.DIRECTORIES / path)) for name, path in shared.items()}
        ask(run_path, "share", timeout=_TIMEOUT, directories=paths)


def _read_manifest(release: Path) -> dict[str, Any]:
    return dict(json.loads((release / "release.json").read_bytes()))


def _overlap(first: str, second: str) -> bool:
    return Path(first).is_relative_to(second) or Path(second).is_relative_to(first)
