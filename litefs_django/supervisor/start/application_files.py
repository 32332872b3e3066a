"""Files and directories that the application's processes share. They may run as another user than litefs_run."""

import os
import shutil
from importlib.util import find_spec
from pathlib import Path

from litefs_django.conf.directories import temporary_directory
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.ipc import overload, unfinished_requests
from litefs_django.system.file_lock import signals_path

_METRICS_VARIABLE = "PROMETHEUS_MULTIPROC_DIR"  # of prometheus_client


def create_application_files(settings: LiteFSSettings) -> None:
    """Create them once RUN_PATH is locked. Their modes are safe because other users cannot enter RUN_PATH."""
    signals = signals_path(settings.run_path)
    # Empty, so that the application sends the current state. The same file, because a process may hold its lock.
    signals.write_bytes(b"")
    signals.chmod(0o666)
    unfinished_requests.create_file(settings.run_path)
    # Its records are kept, so that requests cannot be repeated after a restart.
    _create_shared_directory(settings.forwarded_path)
    _create_shared_directory(settings.run_path / overload.DIRECTORY)
    _prepare_metrics(settings)
    _provide_temporary_directory(settings)


def _create_shared_directory(path: Path) -> None:
    path.mkdir(exist_ok=True)  # it may be a mount
    path.chmod(0o1777)


def _prepare_metrics(settings: LiteFSSettings) -> None:
    """Create the directory in which prometheus_client collects the metrics of the application's processes."""
    if settings.metrics is None or _METRICS_VARIABLE in os.environ or find_spec("prometheus_client") is None:
        return
    directory = settings.metrics_path
    _create_shared_directory(directory)
    for path in directory.iterdir():
        if path.is_file():
            path.unlink()
    os.environ[_METRICS_VARIABLE] = str(directory)


def _provide_temporary_directory(settings: LiteFSSettings) -> None:
    """Set TMPDIR for this process and its children, unless they can write to one of the usual directories.

    A container with a read-only root has none. Then SQLite cannot sort many rows, and large uploads fail.
    """
    if temporary_directory() is not None:
        return
    # With ALLOW_OTHER, the server's user can enter RUN_PATH, but not DATA_PATH, which has more space.
    directory = (settings.run_path if settings.allow_other else settings.data_path) / "tmp"
    shutil.rmtree(directory, ignore_errors=True)  # files of processes that were killed
    _create_shared_directory(directory)
    os.environ["TMPDIR"] = str(directory)
