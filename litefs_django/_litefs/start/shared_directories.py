"""Prepares the local directories on which the shared ones are mounted."""

from __future__ import annotations

import os
import sys
from ctypes.util import find_library
from importlib.util import find_spec
from pathlib import Path

from litefs_django._litefs import shared_mounts
from litefs_django._litefs.config.directories import real_shared_path
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.install.extras import pip_command


def prepare_directories(settings: LiteFSSettings) -> dict[str, Path]:
    """Return the real path of each directory. Call this when DATA_PATH is locked. Raise SupervisorError."""
    if settings.shared_directories:
        check_libraries()
    paths = {}
    for name, given in settings.shared_directories:
        where = f'LITEFS["SHARED_DIRECTORIES"]["{name}"]: {str(given)!r}'
        path = real_shared_path(given)
        if any(needed.is_relative_to(path) for needed in (Path.cwd(), Path(sys.prefix).resolve())):
            raise SupervisorError(f"{where} contains the site's code. Use a directory without code.")
        if not shared_mounts.find_fault([path], timeout=1.0):
            raise SupervisorError(f"{where} is in use by another litefs_run. Give each node its own directory.")
        try:
            shared_mounts.release(path)  # after a crash
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise SupervisorError(f"{where} cannot be used ({error}). Let this user write to it.") from error
        if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
            raise SupervisorError(f"{where} is not writable. Let this user write to it.")
        paths[name] = path
    return paths


def check_libraries() -> None:
    """Raise SupervisorError if this machine cannot mount a shared directory."""
    if find_spec("mfusepy") is None:
        raise SupervisorError(f"Shared directories need mfusepy. Run: {pip_command(['mfusepy'])}")
    if find_library(shared_mounts.LIBRARY) is None:
        raise SupervisorError("Shared directories need libfuse 3. Run: apt-get install fuse3")
