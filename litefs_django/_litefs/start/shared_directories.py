"""Prepares the local directories on which the shared ones are mounted."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from litefs_django._litefs import shared_mounts
from litefs_django._litefs.config.directories import real_shared_path
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.errors import SupervisorError


def prepare_directories(settings: LiteFSSettings) -> dict[str, Path]:
    """Return the real path of each directory. Call this when DATA_PATH is locked. Raise SupervisorError."""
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
