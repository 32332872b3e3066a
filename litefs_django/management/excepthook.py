"""No traceback for a command that writes on a replica, or that runs with a node's settings on another computer."""

from __future__ import annotations

import shlex
import sys
import threading
from pathlib import Path
from types import TracebackType

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import SystemCheckError
from django.db.utils import OperationalError

from litefs_django._litefs.errors import DEVELOPMENT_HINT
from litefs_django.exceptions import NotPrimaryError

# The errors that a node's settings cause on another computer.
_SETTINGS_ERRORS = (OperationalError, ImproperlyConfigured, SystemCheckError)


def install_excepthook() -> None:
    """Print no traceback for these errors if they end this program, unless `--traceback` is given."""
    before = sys.excepthook
    if getattr(before, "__module__", None) == __name__:
        return

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if not _print_briefly(error):
            before(kind, error, trace)

    sys.excepthook = hook
    if sys.argv[1:2] == ["runserver"]:  # it starts the site in a thread
        _install_for_threads()


def _install_for_threads() -> None:
    before = threading.excepthook

    def hook(failure: threading.ExceptHookArgs) -> None:
        if not _print_briefly(failure.exc_value):
            before(failure)

    threading.excepthook = hook


def _print_briefly(error: BaseException | None) -> bool:
    """Print only the error's message and return True, or return False if it needs a traceback."""
    while error is not None and "--traceback" not in sys.argv:
        if isinstance(error, NotPrimaryError):
            sys.stderr.write(f"{format_error(error, sys.argv)}\n")
            return True
        if isinstance(error, _SETTINGS_ERRORS) and DEVELOPMENT_HINT in str(error):
            sys.stderr.write(f"{error}\n")
            return True
        error = error.__cause__
    return False


def format_error(error: NotPrimaryError, arguments: list[str]) -> str:
    """Return the line, with the command to run on the primary. `arguments` is this program's sys.argv."""
    path = Path(arguments[0])
    program = [path.name, *arguments[1:]]
    if path.name == "__main__.py":
        program[:1] = ["python", "-m", path.parent.name]
    elif program[0].endswith(".py"):
        program.insert(0, "python")
    command = shlex.join(program)
    if error.primary is None:
        return f"{error} Nothing was written."
    if error.primary.address == error.node.address:
        place = f"with the settings of the primary, {error.primary.name!r}"
    else:
        place = f"on the primary, {error.primary.name!r} ({error.primary.address})"
    return f"Node {error.node.name!r} is a replica and cannot write. Run this command {place}: {command}"
