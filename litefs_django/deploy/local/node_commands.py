"""Runs a management command from another terminal on a node. The command ends with its node, as on a machine."""

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from litefs_django.deploy.isolation.rules import ISOLATED_PYTHON
from litefs_django.deploy.local.nodes import NodeError, descendants, send_signal
from litefs_django.deploy.local.stop_signals import handling_signals
from litefs_django.deploy.local.workspace import Address, Workspace
from litefs_django.deploy.review.queue_checks import WORKER_COMMANDS
from litefs_django.system.waiting import wait_for

_STOP_TIMEOUT = 3.0  # seconds


def run_on_primary(workspace: Workspace, arguments: Sequence[str], timeout: float) -> int:
    """Run a command, and return its exit code. The worker of a known task queue starts again on each new primary."""
    is_worker = arguments[0] in WORKER_COMMANDS
    while True:
        name = wait_for(workspace.primary, timeout, pause=0.1)
        if not name:
            raise NodeError("There is no primary. Two nodes must run: start one with litefs_local start NODE.")
        code = run(workspace, name, arguments, needs_primary=is_worker)
        if code is not None:
            return code
        if not is_worker or not workspace.addresses():
            raise NodeError(
                f"{arguments[0]} has ended, because {name} has stopped. It may not have finished. If it is a worker, "
                'add it to LITEFS_DEPLOY["WORKERS"].'
            )
        sys.stderr.write(f"{name} is no longer the primary. {arguments[0]} starts again on the next one.\n")


def run(workspace: Workspace, name: str, arguments: Sequence[str], *, needs_primary: bool = False) -> int | None:
    """Run a command, and return its exit code.

    Stop it and return None if its node stops. With `needs_primary`, also do so if another node becomes the primary.
    """
    with workspace.in_use():
        node = workspace.read()[name]
        command = [*ISOLATED_PYTHON, "manage.py", *arguments]
        # The command inherits the shell's descriptors, like one that is typed directly. An argument may name one, such
        # as /dev/fd/63 for <(...). Those that Python has opened are not inheritable.
        process = subprocess.Popen(command, cwd=node.directory, env=os.environ | node.variables, close_fds=False)
        with handling_signals(partial(_forward_signal, process)):
            while _may_continue(workspace, name, node, needs_primary=needs_primary):
                with suppress(subprocess.TimeoutExpired):
                    code = process.wait(0.1)
                    return code if code >= 0 else 128 - code  # as a shell reports a signal
            _stop(process)
    return None


def _may_continue(workspace: Workspace, name: str, at_start: Address, *, needs_primary: bool) -> bool:
    # An address includes the pid, so it also differs after a quick restart.
    if workspace.addresses().get(name) != at_start:
        return False
    # While there is no primary, this node may be elected again.
    return not needs_primary or workspace.primary() in (name, None)


def _forward_signal(process: subprocess.Popen[bytes], number: int, frame: object) -> None:
    if number != signal.SIGINT or not _is_in_foreground():  # the terminal sends Ctrl-C to both processes
        process.send_signal(number)


def _is_in_foreground() -> bool:
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def _stop(process: subprocess.Popen[bytes]) -> None:
    children = descendants(process.pid)
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(_STOP_TIMEOUT)
    process.kill()
    send_signal(signal.SIGKILL, *children)
    process.wait()
