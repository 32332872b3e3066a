"""Earlier releases, each named after its commit. This code opens the data of all of them.

Their nodes import this module, too. So it imports nothing from litefs_django.
"""

import io
import os
import subprocess
import tarfile
from configparser import ConfigParser
from importlib import metadata
from pathlib import Path

_ROOT = Path(__file__).parents[2]

# Oldest first. CONTRIBUTING.md numbers their formats, and README.md says how to add one.
RELEASES = (
    "955c9b4",  # databases and Raft's files
    "3248435",  # adds the in-sync record, backups, uploaded files and Huey's queue
    "5aab46b",  # adds litefs_deploy
    "482b8005",  # the last one with a row for each operation of a partly applied migration
    "001e453a",  # adds signed URLs
    "d11d0409",  # the last one whose standby confirms from memory
    "585e50f7",  # adds the standby's spool and the shared directories
    "5f22fe77",  # adds the ids of forwarded requests, and version 2 of the spool
    "8120c6c5",  # removes those ids
    "124945e0",  # gives each node Raft's files
    "b776dae9",  # the last one whose claims of cron jobs have no token
)
LAST = "5f22fe77"  # the release that tests and benchmarks run beside this code

# The first release needs system calls that conda-forge's Python lacks.
_SYSTEM_CALLS = """
import os, runpy, signal
calls = runpy.run_path({!r})
os.MFD_CLOEXEC, os.memfd_create = 1, lambda name, flags: calls["create_memory_file"](name)
os.pidfd_open, signal.pidfd_send_signal = lambda pid, flags=0: calls["open_process"](pid), calls["send_signal"]
os.copy_file_range = lambda source, target, count: os.sendfile(target, source, None, count)
"""


def unpack(release: str, directory: Path) -> Path:
    """Unpack the package `litefs_django` of a release from git's history. Return `directory`, for PYTHONPATH."""
    with tarfile.open(fileobj=io.BytesIO(_git("archive", release, "litefs_django"))) as archive:
        extract(archive, directory)
    _write_metadata(release, directory)
    if release == RELEASES[0] and not hasattr(os, "memfd_create"):
        calls = _ROOT / "litefs_django/system/system_calls.py"
        (directory / "sitecustomize.py").write_text(_SYSTEM_CALLS.format(str(calls)))
    return directory


def is_in_history(release: str) -> bool:
    """Return False in a shallow clone that lacks this release, and without git."""
    try:
        _git("cat-file", "-e", f"{release}^{{commit}}")
    except RuntimeError, FileNotFoundError:
        return False
    return True


def extract(archive: tarfile.TarFile, directory: Path) -> None:
    archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has none
    archive.extractall(directory)


def _git(*arguments: str) -> bytes:
    ended = subprocess.run(["git", *arguments], cwd=_ROOT, capture_output=True, check=False)
    if ended.returncode != 0:
        raise RuntimeError(f"Running an earlier release needs a complete clone. {ended.stderr.decode()}")
    return ended.stdout


def _write_metadata(release: str, directory: Path) -> None:
    """A release's litefs_deploy gives the machines the requirements in the first metadata on the path."""
    setup = ConfigParser(interpolation=None)
    setup.read_string(_git("show", f"{release}:setup.cfg").decode())
    version = metadata.version("litefs-django")
    lines = ["Metadata-Version: 2.1", "Name: litefs-django", f"Version: {version}"]
    lines += [f"Requires-Dist: {each}" for each in setup["options"]["install_requires"].strip().splitlines()]
    for extra, requirements in setup["options.extras_require"].items():
        lines.append(f"Provides-Extra: {extra}")
        lines += [f'Requires-Dist: {each}; extra == "{extra}"' for each in requirements.strip().splitlines()]
    info = directory / f"litefs_django-{version}.dist-info"
    info.mkdir(exist_ok=True)
    (info / "METADATA").write_text("".join(f"{line}\n" for line in lines))
