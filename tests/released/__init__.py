"""Earlier releases, each named after its commit. The nodes refuse all of them, but open their data."""

from __future__ import annotations

import os
import tarfile
from importlib import metadata
from pathlib import Path

from litefs_django._litefs.system import system_calls

# Oldest first. CONTRIBUTING.md numbers their formats, and tests/README.md says how to add one.
RELEASES = (
    "955c9b4",  # databases and Raft's files
    "3248435",  # adds the in-sync record, backups, uploaded files and Huey's queue
    "5aab46b",  # adds litefs_deploy
    "482b8005",  # the last one whose litefs_deploy stores no intent
    "001e453a",
    "d11d0409",  # the last one whose standby confirms from memory
    "585e50f7",  # adds the standby's spool and the shared directories
    "5f22fe77",  # adds the ids of forwarded requests, and version 2 of the spool
)
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH = RELEASES[:6]
LAST = RELEASES[-1]

# Some releases need these, and this version does not.
FORMER_REQUIREMENTS = ('aiohttp>=3.13.4; extra == "raft"', "mfusepy~=3.2.0")

# The first release needs system calls that conda-forge's Python lacks.
_SYSTEM_CALLS = """
import os, runpy, signal
calls = runpy.run_path({!r})
os.MFD_CLOEXEC, os.memfd_create = 1, lambda name, flags: calls["create_memory_file"](name)
os.pidfd_open, signal.pidfd_send_signal = lambda pid, flags=0: calls["open_process"](pid), calls["send_signal"]
os.copy_file_range = lambda source, target, count: os.sendfile(target, source, None, count)
"""


def since(oldest: str) -> tuple[str, ...]:
    """Return this release and all later ones."""
    return RELEASES[RELEASES.index(oldest) :]


def unpack(release: str, directory: Path) -> Path:
    """Unpack the package `litefs_django` of a release. Return `directory`, for PYTHONPATH."""
    with tarfile.open(Path(__file__).with_name(f"{release}.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has none
        archive.extractall(directory)
    _write_metadata(directory)
    if release == FIRST and not hasattr(os, "memfd_create"):
        (directory / "sitecustomize.py").write_text(_SYSTEM_CALLS.format(system_calls.__file__))
    return directory


def _write_metadata(directory: Path) -> None:
    """A release's litefs_deploy gives the machines the requirements in the first metadata on the path."""
    installed = metadata.distribution("litefs-django")
    lines = ["Metadata-Version: 2.1", "Name: litefs-django", f"Version: {installed.version}"]
    lines += [f"Requires-Dist: {each}" for each in (*(installed.requires or ()), *FORMER_REQUIREMENTS)]
    lines += [f"Provides-Extra: {each}" for each in installed.metadata.get_all("Provides-Extra", ())]
    info = directory / f"litefs_django-{installed.version}.dist-info"
    info.mkdir(exist_ok=True)
    (info / "METADATA").write_text("".join(f"{line}\n" for line in lines))
