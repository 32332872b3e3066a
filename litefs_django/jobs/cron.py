"""Runs a cron job on one node. Cron starts `litefs_on_primary` on each node, and each of them waits here.

The primary claims the run (jobs/cron_claims.py), and starts it. A replica waits until the job has started, because
the primary may fail before, and the replica may become the next one.

A node that loses the role between its claim and the start gives the claim back. It cannot write any more, so it records
that in a file (ipc/unstarted_jobs.py). The waiting nodes ask its supervisor, and the next primary replaces the claim.
"""

from __future__ import annotations

import hashlib
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from django.core.management import execute_from_command_line
from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS, OperationalError, connections

from litefs_django import node
from litefs_django.cluster.peers.control import ask_node
from litefs_django.cluster.peers.peers import peers_from_settings
from litefs_django.conf import site_conf
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.conf.required import require_settings
from litefs_django.db.backends.sqlite3.read_confirmation import confirmed_reads
from litefs_django.health.status.results import NodeStatus
from litefs_django.jobs.cron_claims import MAX_WAIT, Claim, JobRun
from litefs_django.jobs.cron_timer import Timer
from litefs_django.litefs.mount import NAMESPACE_HINT, LiteFSMount
from litefs_django.system.errors import SupervisorError
from litefs_django.system.formatting import as_sentence

if TYPE_CHECKING:
    from litefs_django.ipc.unstarted_jobs import UnstartedJob

# Seconds.
_INTERVAL = 0.2
_CLAIM_TIMEOUT = 50.0  # for a working primary to claim the run; less than a minute, when cron may start the next
_MAX_SILENCE = 10.0  # of a working primary; LiteFS sends a heartbeat each second
_ANSWER_TIMEOUT = 4.0
_INFO_TIMEOUT = 1.0  # for this node's own LiteFS


def run_on_primary(
    command: list[str],
    timer: Timer | None,
    *,
    is_own_process: bool,
    log: Callable[[str], None],
    report: Callable[[str], None],
) -> None:
    """Run a management command if this node is responsible. Raise CommandError if it may have run on no node.

    `is_own_process` is True if this process was started for the job. `log` gets the outcome if another node has started
    the run, and `report` gets each reason for waiting.
    """
    name, *arguments = command
    with ExitStack() as running:
        if _may_become_primary():
            start = JobStart(command, timer.due if timer else _start_time(is_own_process), partial(_counted, name))
            try:
                must_run = start.wait(running, report, timer)
            except CommandError:
                if timer:
                    timer.record_miss()
                raise
            if start.claimant:
                log(f"{name} was not started again: {start.claimant!r} has just started it as the primary.")
        else:
            must_run = _is_primary(name)
        if must_run:
            if timer:
                timer.record_start()
            with confirmed_reads(site_conf.databases()):
                _run(name, arguments)


def _may_become_primary() -> bool:
    if not site_conf.is_enabled():
        return False
    settings = site_conf.get_settings()
    cluster = settings.cluster
    if is_own_litefs(settings):
        # Only the site's litefs.yml has this fact. A LiteFS that does not answer may be restarting.
        info = peers_from_settings(settings).find_info(cluster.this_name, _INFO_TIMEOUT)
        return info is None or info.candidate
    return not cluster.this_node.is_witness and cluster.primary in (None, cluster.this_name)


def _start_time(is_own_process: bool) -> float:
    """Return the Unix time at which cron has started this command. Loading the site can take long."""
    if not is_own_process:
        return time.time()
    # `starttime` is the 20th field after the program's name, which is in parentheses (proc(5)).
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age


def _counted(name: str) -> AbstractContextManager[bool]:
    """Return the context in which a planned change of the primary waits for the job."""
    from litefs_django.ipc.unfinished_requests import Kind  # needs Linux
    from litefs_django.ipc.unfinished_tasks import counted_as

    if name == "litefs_promote":  # it would wait for itself
        return nullcontext(True)
    return counted_as(Kind.JOB, site_conf.get_settings().run_path)


def _is_primary(command: str) -> bool:
    """Return True if this node is the primary or LiteFS is disabled. Raise CommandError if no primary is known."""
    status = node.status()
    if status is None:
        return all(_is_mount_primary(command, path) for path in site_conf.unguarded_files().values())
    if status.error:
        raise CommandError(f"{command} did not run on node {status.name!r}: {status.error}")
    if status.role == "replica" and node.primary() is None:
        raise CommandError(f"{command} did not run on node {status.name!r}: no primary is known.")
    return status.role == "primary"


def _is_mount_primary(command: str, database: Path) -> bool:
    """Ask the LiteFS of a site that has only added the app. Raise MountError if it does not respond."""
    mount = LiteFSMount(database.parent)
    is_primary = mount.is_primary(database.name)
    if not is_primary and mount.primary_name() is None:
        raise CommandError(f"{command} did not run: no primary is known.")
    return is_primary


def _run(name: str, arguments: list[str]) -> None:
    """Return if the command succeeds, also by sys.exit()."""
    try:
        execute_from_command_line([sys.argv[0], name, *arguments])
    except SystemExit as end:
        if end.code not in (None, 0):
            raise


class _State(Enum):
    MINE = auto()
    NOT_MINE = auto()
    UNDECIDED = auto()


class _LastStart:
    """The time at which this node has last started a job, as the mtime of a file in RUN_PATH."""

    def __init__(self, run_path: Path, job: str, due: float) -> None:
        from litefs_django.ipc.unstarted_jobs import JOB_FILE_PREFIX  # needs Linux

        self._path = run_path / f"{JOB_FILE_PREFIX}{job}"
        self.previous = self._read()
        self._own: float | None = None
        with suppress(OSError):  # a stopped node may have no RUN_PATH
            self._path.touch()
            os.utime(self._path, (due, due))
            self._own = self._read()
        for path in run_path.glob(f"{JOB_FILE_PREFIX}*"):  # also the claims that were given back
            with suppress(OSError):  # another job has just deleted it
                if path.stat().st_mtime < due - 2 * MAX_WAIT:
                    path.unlink()

    def _read(self) -> float | None:
        try:
            return self._path.stat().st_mtime
        except OSError:
            return None

    @property
    def is_recorded(self) -> bool:
        return self._own is not None

    def is_replaced(self) -> bool:
        """Return True if this node has started the job again."""
        return self.is_recorded and self._read() not in (None, self._own)


def _starts_jobs(primary: str) -> bool:
    """Return False if the primary stops, hands over its role, or does not answer. Its LiteFS would not tell."""
    settings = site_conf.get_settings()
    if is_own_litefs(settings):
        return True
    try:
        return bool(ask_node(peers_from_settings(settings), primary, "starts_jobs", timeout=_ANSWER_TIMEOUT))
    except SupervisorError:
        return False


def _ask_claimant(claim: Claim) -> str:
    """Return the ClaimState of another node's claim. Raise SupervisorError if that node does not answer."""
    peers = peers_from_settings(site_conf.get_settings())
    return str(ask_node(peers, claim.node, "job_claim", timeout=_ANSWER_TIMEOUT, token=claim.token))


class JobStart:
    """The wait of one start of `command` on this node. `due` is a Unix time.

    `counted` returns the context in which the job runs. It yields False while a planned change holds jobs back.
    """

    def __init__(self, command: Sequence[str], due: float, counted: Callable[[], AbstractContextManager[bool]]) -> None:
        settings = site_conf.get_settings()
        cluster = settings.cluster
        job = hashlib.sha256(os.fsencode("\0".join(command))).hexdigest()[:16]
        aliases = list(site_conf.databases())
        self._name = command[0]
        self._counted = counted
        self._last_start = _LastStart(settings.run_path, job, due)
        self._run = JobRun(
            alias=aliases[0] if aliases and DEFAULT_DB_ALIAS not in aliases else DEFAULT_DB_ALIAS,
            job=job,
            node=cluster.this_name,
            due=due,
            previous=self._last_start.previous,
        )
        can_role_move = is_own_litefs(settings) or (bool(cluster.others) and not settings.has_fixed_primary)
        self._needs_claim = can_role_move and bool(aliases)
        self._unstarted: UnstartedJob | None = None  # while this node has a claim that it can give back
        self._given_back: set[Claim] = set()  # by other nodes
        self._began = time.monotonic()
        self._primary: str | None = None  # the working primary that this replica follows
        self._primary_since = self._began
        self._has_seen_change = False  # True once that primary was missing, or was another one
        self._obstacle = ""  # why the job has not started yet
        self.claimant: str | None = None

    def wait(self, running: ExitStack, report: Callable[[str], None], timer: Timer | None = None) -> bool:
        """Return True if this node must start the job; `running` then has the context of `counted`.

        Return False if another node is responsible. Raise CommandError if the job may have run on no node.
        """
        try:
            return self._wait(running, report, timer)
        finally:
            self._release_claim()

    def _wait(self, running: ExitStack, report: Callable[[str], None], timer: Timer | None) -> bool:
        reported = ""
        while (state := self._look(running, timer)) is _State.UNDECIDED:
            if self._is_over() or (timer and timer.is_next_due()):
                if self._has_seen_change:
                    raise self._error(self._obstacle)
                # One primary has worked all the time. As on one machine, only its own cron decides.
                return False
            if self._obstacle != reported:
                reported = self._obstacle
                report(f"Waiting: {reported}")
            time.sleep(_INTERVAL)
        return state is _State.MINE

    def _error(self, reason: str) -> CommandError:
        return CommandError(f"{self._name} did not run on node {self._run.node!r}: {reason}")

    def _is_over(self) -> bool:
        # Only the latest start of a job waits, so that an outage collects no processes.
        if self._last_start.is_replaced():
            return True
        now = time.monotonic()
        if self._primary is not None and now > self._primary_since + _CLAIM_TIMEOUT:
            if _starts_jobs(self._primary):
                return True
            self._wait_without_primary("the primary is changing.")
        return now > self._began + (MAX_WAIT if self._last_start.is_recorded else _CLAIM_TIMEOUT)

    def _look(self, running: ExitStack, timer: Timer | None) -> _State:
        if timer:
            timer.give_way()
        require_settings()  # the node may have been upgraded meanwhile
        status = node.status()
        assert status is not None
        if not status.is_primary:
            self._release_claim()
        if status.error:
            if NAMESPACE_HINT in status.error:  # waiting would not help
                raise self._error(status.error)
            return self._wait_without_primary(status.error)
        try:
            return self._look_as_primary(running) if status.is_primary else self._look_as_replica(status)
        except OperationalError as error:
            return self._wait_without_primary(as_sentence(error))

    def _look_as_primary(self, running: ExitStack) -> _State:
        if state := self._look_at_claims(is_primary=True):
            return state
        with ExitStack() as attempt:
            if not attempt.enter_context(self._counted()):
                return self._wait_without_primary("the primary is changing.")
            if self._uses_claims() and not self._claim():
                return self._wait_without_primary("another node has claimed it.")
            # A commit also succeeds if the next primary has it. The next look then gives the claim back.
            if not node.is_primary():
                return self._wait_without_primary("this node has lost the primary role.")
            if self._unstarted:
                try:
                    self._unstarted.record_start()
                except OSError as error:
                    raise self._error(f"cannot record its start: {error}.") from error
            running.enter_context(attempt.pop_all())
        return _State.MINE

    def _claim(self) -> bool:
        from litefs_django.ipc.unstarted_jobs import UnstartedJob  # needs Linux

        settings = site_conf.get_settings()
        # A site's own LiteFS has no supervisor that the other nodes could ask.
        if self._unstarted is None and not is_own_litefs(settings):
            with suppress(OSError):  # the run matters more than the chance to give it back
                self._unstarted = UnstartedJob(settings.run_path)
        return self._run.claim(self._unstarted.token if self._unstarted else None, self._given_back)

    def _release_claim(self) -> None:
        """Give this node's claim back, unless the job starts. If the role returns, the node needs a new claim."""
        if self._unstarted:
            self._unstarted.close()
            self._unstarted = None

    def _look_at_claims(self, *, is_primary: bool) -> _State | None:
        """Return None if no other node has a claim of this run, or if all were given back."""
        from litefs_django.ipc.unstarted_jobs import ClaimState  # needs Linux

        if not self._needs_claim:
            return None
        obstacle = ""
        for claim in self._run.find_claims() - self._given_back:
            try:
                state = ClaimState(_ask_claimant(claim)) if claim.token else ClaimState.USED
            except SupervisorError:  # it may only be cut off
                obstacle = f"{claim.node!r} has claimed it and may have started it, but does not answer."
                continue
            if state is ClaimState.USED:
                self.claimant = claim.node if is_primary else None
                return _State.NOT_MINE
            if state is ClaimState.GIVEN_BACK:
                self._given_back.add(claim)
                self._has_seen_change = True
            else:
                obstacle = f"{claim.node!r} has claimed it, but not started it."
        return self._wait_without_primary(obstacle) if obstacle else None

    def _look_as_replica(self, status: NodeStatus) -> _State:
        if state := self._look_at_claims(is_primary=False):
            return state
        primary = node.primary()
        if primary is None:
            return self._wait_without_primary("no primary is known.")
        if not self._uses_claims():
            return _State.NOT_MINE
        # A primary that has died keeps its name until its lease expires.
        if status.lag is None or status.lag > _MAX_SILENCE:
            return self._wait_without_primary(f"the primary, {primary.name!r}, does not answer.")
        if primary.name != self._primary:
            self._has_seen_change |= self._primary is not None
            self._primary = primary.name
            self._primary_since = time.monotonic()
        self._obstacle = f"the primary, {primary.name!r}, has not started it."
        return _State.UNDECIDED

    def _wait_without_primary(self, obstacle: str) -> _State:
        self._obstacle = obstacle
        self._primary = None
        self._has_seen_change = True
        return _State.UNDECIDED

    def _uses_claims(self) -> bool:
        """Return False also while the database has no tables. With one, it would not be restored from the backup."""
        return self._needs_claim and bool(connections[self._run.alias].introspection.table_names())
