"""Handles a command that stops halfway: tells the owner whether visitors can save, and how to continue."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.health.rules import Rule
from litefs_django.system.threads import run_in_thread

_TIMEOUT = 20.0  # seconds
_STATUS = "To check again, run: manage.py litefs_deploy status"
_NO_WRITES = (Rule.NO_MAJORITY, Rule.WRITES_REFUSED, Rule.WRITES_FAIL)


class Terminated(KeyboardInterrupt):
    """The process has received SIGTERM."""


@contextmanager
def interrupting_on_sigterm() -> Iterator[None]:
    """Let SIGTERM raise Terminated in the block, so that the command ends as after Ctrl-C."""

    def interrupt(*arguments: object) -> None:
        raise Terminated

    if threading.current_thread() is not threading.main_thread():  # only that one can handle signals
        yield
        return
    previous = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


def describe_interruption(console: Console) -> str:
    if console.may_repeat:
        return "Interrupted. Run the command again to continue."
    return "Interrupted during the last checks. Do not repeat the command, unless `litefs_deploy status` says so."


def is_lost_connection(error: BaseException | None) -> bool:
    """Return True if this error or one of its causes is Unreachable."""
    return error is not None and (isinstance(error, Unreachable) or is_lost_connection(error.__cause__))


def report_outage(cluster: Cluster, console: Console) -> None:
    """Ask the machines again, and say if visitors cannot save. Call this after unlocking, which ends a hold."""
    if cluster.newest is None:
        return
    fresh = Cluster(cluster.deploy, console)
    try:
        with console.step("Checking whether visitors can save"):
            outage = run_in_thread(lambda: _find_outage(fresh)).result(_TIMEOUT)
    except DeployError, OSError, KeyboardInterrupt:
        console.note(f"Visitors may be unable to save: the machines have not answered.\n{_next_steps(cluster)}")
        return
    if outage:
        # While its last step runs, a machine is locked, and reports no unfinished command.
        is_locked = any(machine.facts.is_locked for machine in fresh.machines)
        console.note(f"{outage}\n{_next_steps(cluster if is_locked else fresh)}")


def _find_outage(cluster: Cluster) -> str:
    """Return why visitors cannot save, or "" if they can. Raise DeployError if that is unknown."""
    cluster.connect()
    cluster.read_status()
    primary = cluster.primary
    if primary is None:
        if cluster.absent:
            raise Unreachable("The primary may be among the machines that do not answer.")
        return "Visitors cannot save: the site has no primary."
    primary.read_facts()
    if primary.facts.is_pinned and not primary.facts.is_locked:
        return "Visitors cannot save until you finish the command."
    if primary.facts.is_pinned or not primary.facts.serving:
        return f"Visitors cannot save at the moment: the server of the primary, {primary.name}, is not serving."
    for problem in cluster.problems:
        if problem.rule in _NO_WRITES:
            return f"Visitors cannot save: {problem.message}"
    for machine in cluster.machines:
        if machine.facts.is_locked:
            return f"Visitors may be unable to save: a command's step is still running on {machine.name}."
    return ""


def _next_steps(cluster: Cluster) -> str:
    if unfinished := cluster.unfinished:
        return f"{unfinished.message} {unfinished.hint}\n{_STATUS}"
    stopped = [node.name for node in cluster.machines if node.facts.generation and node.facts.service != "active"]
    starts = [f"To start {name}, run: manage.py litefs_deploy restart {name}" for name in stopped]
    return "\n".join([*starts, _STATUS])
