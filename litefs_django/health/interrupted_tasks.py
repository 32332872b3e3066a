"""The tasks that a worker of this node has marked as failed, because they were interrupted.

DATA_PATH/interrupted has a file for each, until `litefs_status --dismiss` removes it. The file has the task's id as its
name, and the task's name as its content.
"""

import os
from pathlib import Path
from urllib.parse import quote, unquote

from litefs_django.health.rules import Problem, Rule
from litefs_django.system.atomic_file import is_temporary, sync, write_atomically
from litefs_django.system.paths import exists

DIRECTORY = "interrupted"

_LISTED = 3


def record(data_path: Path, task_id: str, name: str) -> None:
    """Add a task, unless it is there, and return once it is on the disk. Raise OSError."""
    directory = data_path / DIRECTORY
    directory.mkdir(exist_ok=True)
    sync(data_path)
    write_atomically(directory / quote(task_id, safe=""), name)


def problems(data_path: Path) -> list[Problem]:
    """Return one problem for all recorded tasks."""
    try:
        paths = sorted(_paths(data_path))
        listed = [_describe(path) for path in paths[:_LISTED]]
    except OSError:  # they are being dismissed
        return []
    if not paths:
        return []
    count = "1 task was" if len(paths) == 1 else f"{len(paths)} tasks were"
    more = f", and {len(paths) - _LISTED} more" if len(paths) > _LISTED else ""
    message = f"{count} interrupted, and marked as failed: {', '.join(listed)}{more}."
    # The judge adds the fix, with this node's name.
    return [Problem(message, id=Rule.TASK_INTERRUPTED.id)]


def dismiss(data_path: Path) -> list[str]:
    """Remove all records, and return their tasks. Raise OSError."""
    found = []
    for path in sorted(_paths(data_path)):
        found.append(_describe(path))
        path.unlink()
    return found


def _paths(data_path: Path) -> list[Path]:
    directory = data_path / DIRECTORY
    names = os.listdir(directory) if exists(directory) else []
    return [directory / name for name in names if not is_temporary(name)]


def _describe(path: Path) -> str:
    return f"{path.read_text(errors='replace')} ({unquote(path.name)})"
