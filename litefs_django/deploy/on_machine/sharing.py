"""Mounts the shared directories that a release adds, while litefs_run still has the settings of an earlier one."""

import os
from collections.abc import Iterable
from pathlib import Path

from litefs_django.cluster.peers.control import ask
from litefs_django.conf.directories import real_shared_path
from litefs_django.deploy.on_machine.machine_files import read_manifest
from litefs_django.deploy.this_site import here

_TIMEOUT = 90.0  # seconds; the supervisor gives up earlier


def mount_shared(release: Path, run_path: Path, *, is_trial: bool = False) -> None:
    """Ask the supervisor to mount the release's shared directories, and wait until they work. Raise SupervisorError.

    A trial leaves out those that the running release keeps on this machine, because the deploy may still fail.
    """
    shared = read_manifest(release).get("shared", {})
    if is_trial and os.path.exists(here.CURRENT):
        kept = read_manifest(here.CURRENT).get("directories", ())
        shared = {name: path for name, path in shared.items() if not _overlaps(path, kept)}
    if shared:
        # The owner may have moved a directory to another disk.
        paths = {name: os.fspath(real_shared_path(here.DIRECTORIES / path)) for name, path in shared.items()}
        ask(run_path, "share", timeout=_TIMEOUT, directories=paths)


def _overlaps(path: str, directories: Iterable[str]) -> bool:
    """Return True if the path is inside one of the directories, or contains one."""
    return any(Path(path).is_relative_to(other) or Path(other).is_relative_to(path) for other in directories)
