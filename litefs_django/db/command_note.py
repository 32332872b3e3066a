"""The error of a management command that writes on a replica: where to run the command instead, and no traceback."""

import shlex
import sys
from collections.abc import Callable
from pathlib import Path
from traceback import walk_stack
from types import TracebackType

from litefs_django.conf.settings import Node
from litefs_django.exceptions import NotPrimaryError


def add_command_note(error: NotPrimaryError) -> None:
    """Add the line if this thread runs a management command. Python prints it below the error's message."""
    # A generator that stays in a variable would keep this frame alive, and with it the callers' open cursors.
    functions = {frame.f_code.co_name for frame, _ in walk_stack(sys._getframe())}
    if "run_from_argv" not in functions:
        return
    if error.primary is not None:
        error.add_note(format_note(error.node, error.primary, sys.argv))
    if "--traceback" not in sys.argv and not isinstance(sys.excepthook, _ShortReport):
        sys.excepthook = _ShortReport(sys.excepthook)


class _ShortReport:
    """A `sys.excepthook` that removes the traceback of a NotPrimaryError, and then calls the earlier hook.

    Django does the same for a CommandError. But the site's `except CommandError` must not hide a write that failed.
    """

    def __init__(self, report: Callable[[type[BaseException], BaseException, TracebackType | None], object]) -> None:
        self._report = report

    def __call__(self, kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if isinstance(error, NotPrimaryError):
            traceback = None
            error.__traceback__ = None
            error.__cause__ = None  # this also hides the context
        self._report(kind, error, traceback)


def format_note(node: Node, primary: Node, arguments: list[str]) -> str:
    """Return the line, with the command to run on the primary. `arguments` is this program's sys.argv."""
    path = Path(arguments[0])
    program = [path.name, *arguments[1:]]
    if path.name == "__main__.py":
        program[:1] = ["python", "-m", path.parent.name]
    elif program[0].endswith(".py"):
        program.insert(0, "python")
    command = shlex.join(program)
    if primary.address == node.address:
        place = f"with the settings of the primary, {primary.name!r}"
    else:
        place = f"on the primary, {primary.name!r} ({primary.address})"
    return f"Node {node.name!r} is a replica and cannot write. Run this command {place}: {command}"
