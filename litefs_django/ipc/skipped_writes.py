"""The file in RUN_PATH that shows that the site has skipped a write while it loaded on a replica."""

from contextlib import suppress
from pathlib import Path

_NAME = "skipped_writes"


def note(run_path: Path) -> None:
    """Ask the supervisor to load the site again once this node is the primary."""
    with suppress(OSError):  # the supervisor reports a RUN_PATH that does not work
        (run_path / _NAME).touch()


def take(run_path: Path) -> bool:
    """Return True once after `note`."""
    try:
        (run_path / _NAME).unlink()
    except OSError:
        return False
    return True
