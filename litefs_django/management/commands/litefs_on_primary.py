"""`manage.py litefs_on_primary COMMAND ...`: for cron, which runs on every node."""

from __future__ import annotations

import argparse
import os
import sys
import time
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from pathlib import Path

from django.core.management import execute_from_command_line
from django.core.management.base import CommandError, CommandParser

from litefs_django import node
from litefs_django.cluster.peers.peers import peers_from_settings
from litefs_django.conf import site_conf
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.db.confirmed_reads import confirmed_reads
from litefs_django.jobs.cron import JobStart
from litefs_django.jobs.cron_timer import Timer
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.management.base import LiteFSCommand
from litefs_django.management.windows import refuse_litefs_on_windows

_ANSWER_TIMEOUT = 1.0  # seconds


class Command(LiteFSCommand):
    help = (
        "Runs a management command once, on the primary. Start it on all nodes at the same time: each waits until the "
        "primary, or the next one, has started the command."
    )

    _is_own_process = False

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="COMMAND", help="The management command, for example clearsessions.")
        parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="...", help="Its arguments.")

    def run_from_argv(self, argv: list[str]) -> None:
        self._is_own_process = True
        super().run_from_argv(argv)

    def handle(self, *, name: str, arguments: list[str], **options: object) -> None:
        refuse_litefs_on_windows()
        marker = os.environ.pop("LITEFS_SKIPPED_FILE", "")
        hold = os.environ.pop("LITEFS_HOLD_FILE", "")
        calendar = os.environ.pop("LITEFS_CALENDAR", "")
        timer = Timer(Path(marker), hold, calendar) if marker else None
        with ExitStack() as running:
            if self._must_run([name, *arguments], timer, running):
                if timer:
                    timer.record_start()
                with confirmed_reads(site_conf.databases()):
                    _run(name, arguments)

    def _must_run(self, command: list[str], timer: Timer | None, running: ExitStack) -> bool:
        """Return True if this node must run the command. Wait until that is decided."""
        if not _may_become_primary():
            return _is_primary(command[0])
        start = JobStart(command, timer.due if timer else self._start_time(), partial(_counted, command[0]))
        try:
            must_run = start.wait(running, self._report, timer)
        except CommandError:
            if timer:
                timer.record_miss()
            raise
        if start.claimant:
            self.log(f"{command[0]} was not started again: {start.claimant!r} has just started it as the primary.")
        return must_run

    def _start_time(self) -> float:
        """Return the Unix time at which cron has started this command. Loading the site can take long."""
        if not self._is_own_process:
            return time.time()
        # `starttime` is the 20th field after the program's name, which is in parentheses (proc(5)).
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
        age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
        return time.time() - age

    def _report(self, text: str) -> None:
        # Cron would mail each line.
        if self.stdout.isatty() or self.verbosity > 1:
            self.log(text)


def _may_become_primary() -> bool:
    if not site_conf.is_enabled():
        return False
    settings = site_conf.get_settings()
    cluster = settings.cluster
    if is_own_litefs(settings):
        # Only the site's litefs.yml has this fact. A LiteFS that does not answer may be restarting.
        info = peers_from_settings(settings).find_info(cluster.this_name, _ANSWER_TIMEOUT)
        return info is None or info.candidate
    return not cluster.this_node.is_witness and cluster.primary in (None, cluster.this_name)


def _counted(name: str) -> AbstractContextManager[bool]:
    """Return the context in which a planned change of the primary waits for the job."""
    from litefs_django.ipc.unfinished_requests import Kind  # needs Linux
    from litefs_django.ipc.unfinished_tasks import counted_as

    if name == "litefs_promote":  # it would wait for itself
        return nullcontext(True)
    return counted_as(Kind.JOB, site_conf.get_settings().run_path)


def _run(name: str, arguments: list[str]) -> None:
    """Return if the command succeeds, also by sys.exit()."""
    try:
        execute_from_command_line([sys.argv[0], name, *arguments])
    except SystemExit as end:
        if end.code not in (None, 0):
            raise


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
