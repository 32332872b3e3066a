"""A one-line error, instead of a traceback, for a command that tries to write on a replica."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from types import TracebackType

from litefs_django.exceptions import NotPrimaryError


def install_excepthook() -> None:
    """Print one line for a NotPrimaryError that ends this program, unless `--traceback` is given."""
    before = sys.excepthook
    if getattr(before, "__module__", None) == __name__:
        return

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        cause: BaseException | None = error
        while cause is not None and not isinstance(cause, NotPrimaryError):
            cause = cause.__cause__
        if cause is None or "--traceback" in sys.argv:
            before(kind, error, trace)
        else:
            sys.stderr.write(f"{format_error(cause, sys.argv)}\n")

    sys.excepthook = hook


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
