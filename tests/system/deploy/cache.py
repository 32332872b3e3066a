"""Downloads and disks that several runs of pytest share, also at the same time."""

import hashlib
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.support.machine import built_once

_UNUSED_FOR = 3 * 3600  # seconds; longer than any test


def built_today(name: str, inputs: object, fill: Callable[[Path], object]) -> Path:
    """Return a directory that `fill` has filled today, for inputs with the same repr().

    It lasts only a day, so that the tests meet new versions of the dependencies. Call this again in each test.
    """

    def build(directory: Path) -> None:
        directory.mkdir()
        fill(directory)

    digest = hashlib.sha256(repr((time.strftime("%F"), inputs)).encode()).hexdigest()
    directory = built_once(f"daily-{name}-{digest[:12]}", build)
    directory.touch()
    for other in directory.parent.glob(f"daily-{name}-*"):
        # Another run may remove it at the same time.
        with suppress(FileNotFoundError):
            _remove_if_unused(other)
    return directory


def _remove_if_unused(path: Path) -> None:
    if path.stat().st_mtime > time.time() - _UNUSED_FOR:
        return
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
