"""The litefs binary: find it, and verify its version."""

import os
import shutil
import subprocess
import sysconfig
from pathlib import Path

from litefs_django.system.errors import BinaryError
from litefs_django.system.paths import exists

VERSION = "v0.5.14"
BUNDLED = Path(__file__).with_name("bin") / "litefs"

_FIX = f'Run "manage.py litefs_install", or set LITEFS["BINARY"] to a LiteFS {VERSION}.'


def installed_path() -> Path:
    """Return where `litefs_install` puts the binary: beside Python's own scripts, so inside a virtual environment.

    The name contains the version: projects that share a Python may need different ones.
    """
    return Path(sysconfig.get_path("scripts")) / f"litefs-{VERSION}"


def find(configured: str | None) -> Path:
    """Return the absolute path of the binary to use, without verifying it.

    This is `configured` (LITEFS["BINARY"]) if set; else the one in this package, at `installed_path()` or on PATH.
    Raise BinaryError if there is none.
    """
    if configured is not None:
        if os.path.exists(configured):
            return Path(configured).absolute()
        raise BinaryError(f'LITEFS["BINARY"] is {configured!r}, which does not exist. {_FIX}')
    for path in (BUNDLED, installed_path()):
        if exists(path):
            return path
    if on_path := shutil.which("litefs"):
        return Path(on_path).absolute()
    raise BinaryError(f"LiteFS not found: tried {BUNDLED}, {installed_path()} and 'litefs' on PATH. {_FIX}")


def verify(path: Path) -> None:
    """Raise BinaryError unless the file at this absolute path runs and prints that it is LiteFS `VERSION`."""
    if not path.is_file():
        raise BinaryError(f"{path} is not a file. {_FIX}")
    try:
        result = subprocess.run(
            [path, "version"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=10,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise BinaryError(f"'{path} version' timed out after 10 s. {_FIX}") from None
    except OSError as error:
        raise BinaryError(f"Cannot run {path}: {error.strerror}. {_FIX}") from error
    printed = result.stdout.decode(errors="replace").strip()[:200]
    if result.returncode or not printed.startswith(f"LiteFS {VERSION},"):
        raise BinaryError(
            f"{path} is not LiteFS {VERSION}: '{path} version' printed {printed!r} (exit code {result.returncode}). "
            f"{_FIX}"
        )
